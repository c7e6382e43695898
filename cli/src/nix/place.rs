//! The directories of a Nix store, and the options that select it.

use std::env;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use attic_store::store_path::StoreDir;
use reqwest::Url;

use crate::nix::program::nix_command;

/// A store, as `--store` names it, and its directories.
#[derive(Clone, Debug)]
pub(super) struct Place {
    /// The argument of `--store`; `None` for the default store.
    named: Option<OsString>,
    /// The logical store directory.
    pub(super) store_dir: StoreDir,
    /// The store directory's location in the file system.
    pub(super) physical_dir: PathBuf,
    /// The directory of the build logs.
    pub(super) log_dir: PathBuf,
    /// The directory of its database.
    pub(super) state_dir: PathBuf,
}

impl Place {
    /// Nix's default store.
    pub(super) fn system() -> Place {
        let named = env::var("NIX_REMOTE").unwrap_or_default();
        Place::at(None, &parameters(&named))
    }

    /// The store selected by `--store named`.
    ///
    /// **Errors**: an I/O error if `named` is neither a URL nor a directory.
    ///
    /// **Source**: `openStore` in Nix's `store-api.cc`, `LocalFSStoreConfig` in `local-fs-store.hh`.
    pub(super) fn named(named: &Path) -> io::Result<Place> {
        let root = match named.canonicalize() {
            Ok(root) => root,
            Err(error) => {
                let url = named.to_str().filter(|text| is_url(text)).ok_or(error)?;
                return Ok(Place::at(Some(url), &parameters(url)));
            }
        };
        let below_root = |path: &str| root.join(path.trim_start_matches('/'));
        Ok(Place {
            store_dir: store_dir_of_environment(),
            physical_dir: below_root(CHROOT_STORE_DIR),
            log_dir: below_root(LOG_DIR),
            state_dir: below_root(STATE_DIR),
            named: Some(root.into()),
        })
    }

    /// The store with these URL parameters. Queries Nix if they omit the store directory.
    fn at(named: Option<&str>, parameters: &[(String, String)]) -> Place {
        let parameter = |wanted: &str| {
            let mut found = parameters.iter().filter(|(name, _)| name == wanted);
            found.next().map(|(_, value)| value.as_str())
        };
        let named = named.map(OsString::from);
        let store_dir = parameter("store").and_then(|dir| dir.parse().ok());
        let store_dir: StoreDir = store_dir.unwrap_or_else(|| ask_store_dir(named.as_ref()));
        let root = parameter("root").map(Path::new);
        let below_root = |path: &str| Some(root?.join(path.trim_start_matches('/')));
        let real = parameter("real").map(PathBuf::from);
        let physical_dir = real.or_else(|| below_root(CHROOT_STORE_DIR));
        let physical_dir = physical_dir.unwrap_or_else(|| store_dir.as_str().into());
        let dir = |name, variable, usual| {
            let named = parameter(name).map(PathBuf::from);
            let named = named.or_else(|| below_root(usual));
            named.unwrap_or_else(|| system_dir(&store_dir, variable, usual))
        };
        Place {
            named,
            // `/nix` may be a link.
            physical_dir: physical_dir.canonicalize().unwrap_or(physical_dir),
            log_dir: dir("log", "NIX_LOG_DIR", LOG_DIR),
            state_dir: dir("state", "NIX_STATE_DIR", STATE_DIR),
            store_dir,
        }
    }

    /// The options that select this store in Nix commands.
    pub(super) fn option(&self) -> Vec<OsString> {
        option(self.named.as_ref())
    }
}

fn option(named: Option<&OsString>) -> Vec<OsString> {
    let named = named.into_iter();
    named
        .flat_map(|store| ["--store".into(), store.clone()])
        .collect()
}

/// Whether Nix parses `text` as a store URL rather than a directory.
fn is_url(text: &str) -> bool {
    let scheme = text.split('?').next().unwrap_or(text);
    scheme.contains("://") || ["auto", "daemon", "local"].contains(&scheme)
}

/// The parameters of a store URL. A chroot store may give its root as the URL path.
fn parameters(url: &str) -> Vec<(String, String)> {
    let (place, query) = url.split_once('?').unwrap_or((url, ""));
    // A plus sign is literal, unlike in form encoding.
    let query = Url::parse(&format!("store:?{}", query.replace('+', "%2B")));
    let pairs = query.iter().flat_map(Url::query_pairs);
    let mut parameters: Vec<_> = pairs
        .map(|(name, value)| (name.into_owned(), value.into_owned()))
        .collect();
    let root = place.strip_prefix("local://").unwrap_or(place);
    if root.starts_with('/') {
        parameters.push(("root".to_owned(), root.to_owned()));
    }
    parameters
}

/// Asks Nix for its store directory, which depends on its build and configuration. Falls back to
/// the environment, then the default.
fn ask_store_dir(named: Option<&OsString>) -> StoreDir {
    let output = nix_command("nix-instantiate")
        .args(option(named))
        .args(["--eval", "--expr", "builtins.storeDir"])
        .stderr(Stdio::null())
        .output();
    let printed = output.ok().filter(|output| output.status.success());
    let printed =
        printed.and_then(|output| serde_json::from_slice::<StoreDir>(&output.stdout).ok());
    printed.unwrap_or_else(store_dir_of_environment)
}

/// **Source**: `Settings::Settings` in Nix's `globals.cc`.
fn store_dir_of_environment() -> StoreDir {
    let set = |name| env::var(name).ok()?.parse().ok();
    let set = set("NIX_STORE_DIR").or_else(|| set("NIX_STORE"));
    set.unwrap_or_default()
}

/// The directory in `variable`, or else `usual` with `/nix` replaced by the parent of `store_dir`,
/// as in a Nix built for that store.
fn system_dir(store_dir: &StoreDir, variable: &str, usual: &str) -> PathBuf {
    let set = env::var_os(variable).filter(|dir| !dir.is_empty());
    let beside = || {
        let prefix = Path::new(store_dir.as_str()).parent();
        let below = usual.trim_start_matches("/nix/");
        prefix.unwrap_or(Path::new("/nix")).join(below)
    };
    set.map_or_else(beside, PathBuf::from)
}

/// Location of a chroot store's paths under its root, regardless of the logical store directory.
const CHROOT_STORE_DIR: &str = "/nix/store";
const LOG_DIR: &str = "/nix/var/log/nix";
const STATE_DIR: &str = "/nix/var/nix";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_url_determines_directories() {
        let check = |url: &str, store_dir: &str, physical_dir: &str, log_dir: &str| {
            let place = Place::at(Some(url), &parameters(url));
            assert_eq!(place.store_dir.as_str(), store_dir, "{url}");
            assert_eq!(place.physical_dir, Path::new(physical_dir), "{url}");
            assert_eq!(place.log_dir, Path::new(log_dir), "{url}");
        };
        check(
            "local?store=/own/store&log=/own/log",
            "/own/store",
            "/own/store",
            "/own/log",
        );
        check(
            "local?store=/own/store&root=/a%20b+c",
            "/own/store",
            "/a b+c/nix/store",
            "/a b+c/nix/var/log/nix",
        );
        check(
            "local:///root?store=/own/store&real=/real",
            "/own/store",
            "/real",
            "/root/nix/var/log/nix",
        );
        for (text, wanted) in [
            ("daemon", true),
            ("local?root=/x", true),
            ("unix:///run/x", true),
            ("missing/folder", false),
            ("missing", false),
        ] {
            assert_eq!(is_url(text), wanted, "{text}");
        }
    }
}
