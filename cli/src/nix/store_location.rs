//! Constructs a [`LocalStore`]: works out the directories of a Nix store, and the options that select it.

use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use attic_store::store_path::StoreDir;
use reqwest::Url;

use super::program::{concurrently, nix_command, stdout_of};
use super::settings::NixSettings;
use super::{LocalStore, NixError};

impl LocalStore {
    /// The store that Nix uses by default. Without `/nix`, that may be a user's chroot store. The first call in a
    /// process runs Nix to locate it.
    pub(crate) fn system() -> Self {
        static STORE: OnceLock<LocalStore> = OnceLock::new();
        STORE.get_or_init(Self::locate_system).clone()
    }

    fn locate_system() -> Self {
        let (url, store_dir) = concurrently(configured_url, || query_store_dir(&[]));
        let store = Self::at(&url, Vec::new(), |_| store_dir);
        let is_missing = matches!(&*url, "" | "auto") && !store.state_dir.exists();
        let root = is_missing.then(fallback_root).flatten();
        let fallback = root.and_then(|root| Self::named(&root).ok());
        fallback.unwrap_or(store)
    }

    /// The default store as the environment describes it. This avoids running Nix, whose settings may differ.
    pub(crate) fn assumed() -> Self {
        Self::at(&url_of_environment(), Vec::new(), |_| {
            store_dir_of_environment()
        })
    }

    /// Whether this store exists, and Nix's settings select it. This runs Nix once, and takes the store directory on
    /// trust.
    pub(crate) fn is_configured(&self) -> bool {
        let configured = Self::at(&configured_url(), Vec::new(), |_| self.store_dir.clone());
        configured == *self && self.state_dir.exists()
    }

    /// The store selected by `nix --store named`: an existing chroot store directory or a URL.
    ///
    /// **Source**: `openStore` in Nix's `store-api.cc`, `LocalFSStoreConfig` in `local-fs-store.hh`.
    pub fn named(named: &Path) -> Result<Self, NixError> {
        let select = |store: &Path| vec!["--store".into(), store.into()];
        let root = match (named.canonicalize(), named.to_str()) {
            (Ok(root), _) => root,
            (_, Some(url)) if is_url(url) => {
                return Ok(Self::at(url, select(named), query_store_dir));
            }
            (Err(error), _) => return Err(NixError::Read(named.to_owned(), error)),
        };
        let below_root = |path: &str| root.join(path.trim_start_matches('/'));
        Ok(Self {
            options: select(&root),
            build_env: Vec::new(),
            is_local: true,
            store_dir: store_dir_of_environment(),
            physical_dir: below_root(CHROOT_STORE_DIR),
            log_dir: below_root(LOG_DIR),
            state_dir: below_root(STATE_DIR),
        })
    }

    /// Takes the directories from the URL's parameters or the defaults. `locate` finds an omitted store directory.
    fn at(url: &str, options: Vec<OsString>, locate: impl FnOnce(&[OsString]) -> StoreDir) -> Self {
        let parameters = parameters(url);
        let parameter = |key: &str| {
            let mut found = parameters.iter().filter(|(name, _)| name == key);
            found.next().map(|(_, value)| value.as_str())
        };
        let store_dir: StoreDir = parameter("store")
            .and_then(|dir| dir.parse().ok())
            .unwrap_or_else(|| locate(&options));
        let root = parameter("root").map(Path::new);
        let below_root = |path: &str| Some(root?.join(path.trim_start_matches('/')));
        let real = parameter("real").map(PathBuf::from);
        let physical_dir = real
            .or_else(|| below_root(CHROOT_STORE_DIR))
            .unwrap_or_else(|| store_dir.as_str().into());
        let dir = |name, variable, usual| {
            let named = parameter(name)
                .map(PathBuf::from)
                .or_else(|| below_root(usual));
            named.unwrap_or_else(|| system_dir(&store_dir, variable, usual))
        };
        Self {
            options,
            build_env: Vec::new(),
            is_local: is_local(url),
            // `/nix` may be a link.
            physical_dir: physical_dir.canonicalize().unwrap_or(physical_dir),
            log_dir: dir("log", "NIX_LOG_DIR", LOG_DIR),
            state_dir: dir("state", "NIX_STATE_DIR", STATE_DIR),
            store_dir,
        }
    }
}

fn configured_url() -> String {
    let settings = NixSettings::of_user().ok();
    let configured = settings.as_ref().and_then(|settings| settings.get("store"));
    configured.map_or_else(url_of_environment, str::to_owned)
}

fn url_of_environment() -> String {
    env::var("NIX_REMOTE").unwrap_or_default()
}

/// The chroot store that Nix makes for a user other than root on a machine without `/nix`.
///
/// **Source**: `resolveStoreConfig` in Nix's `store-registration.cc`.
fn fallback_root() -> Option<PathBuf> {
    let is_located = ["NIX_STORE_DIR", "NIX_STATE_DIR"].map(env::var_os) != [None, None];
    if is_located || rustix::process::geteuid().is_root() {
        return None;
    }
    Some(user_dir("DATA", ".local/share")?.join("root"))
}

/// Nix's directory for this user's `DATA` or `CACHE`. `in_home` is the default of the XDG variable.
///
/// **Source**: `getDataDir` and `getCacheDir` in Nix's `users.cc`.
pub(crate) fn user_dir(kind: &str, in_home: &str) -> Option<PathBuf> {
    let dir = |variable: &str| env::var_os(variable).map(PathBuf::from);
    let xdg = || dir(&format!("XDG_{kind}_HOME")).or_else(|| Some(dir("HOME")?.join(in_home)));
    dir(&format!("NIX_{kind}_HOME")).or_else(|| Some(xdg()?.join("nix")))
}

/// Whether the store keeps its paths as files on this machine.
fn is_local(url: &str) -> bool {
    let schemes = ["local", "local-overlay", "unix", "mounted-ssh-ng"];
    let base = url.split('?').next().unwrap_or(url);
    base.split_once("://")
        .is_none_or(|(scheme, _)| schemes.contains(&scheme))
}

/// Whether Nix parses `text` as a store URL rather than a directory.
fn is_url(text: &str) -> bool {
    let scheme = text.split('?').next().unwrap_or(text);
    scheme.contains("://") || ["auto", "daemon", "local"].contains(&scheme)
}

/// The parameters of a store URL. A chroot store may give its root as the URL path.
fn parameters(url: &str) -> Vec<(String, String)> {
    let (base, query) = url.split_once('?').unwrap_or((url, ""));
    // A plus sign is literal, unlike in form encoding.
    let query = Url::parse(&format!("store:?{}", query.replace('+', "%2B")));
    let pairs = query.iter().flat_map(|url| url.query_pairs().into_owned());
    let mut parameters: Vec<_> = pairs.collect();
    let root = root_in(base).and_then(|root| root.into_os_string().into_string().ok());
    parameters.extend(root.map(|root| ("root".to_owned(), root)));
    parameters
}

/// The directory that a store URL names before its parameters, if any.
fn root_in(base: &str) -> Option<PathBuf> {
    match base.split_once("://") {
        Some(("local", path)) if path.starts_with('/') => Url::parse(&format!("file://{path}"))
            .ok()?
            .to_file_path()
            .ok(),
        None if base.contains('/') => std::path::absolute(base).ok(),
        Some(_) | None => None,
    }
}

/// Runs Nix to get its store directory, which depends on its build and configuration. Falls back to the environment,
/// then the default.
fn query_store_dir(options: &[OsString]) -> StoreDir {
    let query = ["--eval", "--expr", "builtins.storeDir"];
    let printed = stdout_of(nix_command("nix-instantiate").args(options).args(query))
        .and_then(|json| serde_json::from_str(&json).ok());
    printed.unwrap_or_else(store_dir_of_environment)
}

/// **Source**: `NixSettings::Settings` in Nix's `globals.cc`.
fn store_dir_of_environment() -> StoreDir {
    let set = |name| env::var(name).ok()?.parse().ok();
    let set = set("NIX_STORE_DIR").or_else(|| set("NIX_STORE"));
    set.unwrap_or_default()
}

/// The directory in `variable`, or else `usual` with `/nix` replaced by the parent of `store_dir`,
/// as in a Nix built for that store.
fn system_dir(store_dir: &StoreDir, variable: &str, usual: &str) -> PathBuf {
    let set = env::var_os(variable).filter(|dir| !dir.is_empty());
    let derived = || {
        let prefix = Path::new(store_dir.as_str()).parent();
        let below = usual.trim_start_matches("/nix/");
        prefix.unwrap_or(Path::new("/nix")).join(below)
    };
    set.map_or_else(derived, PathBuf::from)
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
        let check = |url: &str, physical_dir: &str, log_dir: &str| {
            let store = LocalStore::at(url, Vec::new(), query_store_dir);
            assert_eq!(store.store_dir.as_str(), "/own/store", "{url}");
            assert_eq!(store.physical_dir, Path::new(physical_dir), "{url}");
            assert_eq!(store.log_dir, Path::new(log_dir), "{url}");
        };
        let url = "local?store=/own/store&log=/own/log";
        check(url, "/own/store", "/own/log");
        let url = "local?store=/own/store&root=/a%20b+c";
        check(url, "/a b+c/nix/store", "/a b+c/nix/var/log/nix");
        let url = "local:///root?store=/own/store&real=/real";
        check(url, "/real", "/root/nix/var/log/nix");
        let url = "local:///a%20b?store=/own/store";
        check(url, "/a b/nix/store", "/a b/nix/var/log/nix");
        let urls = ["daemon", "local?root=/x", "unix:///run/x"];
        assert_eq!(urls.map(is_url), [true; 3]);
        assert_eq!(["missing/folder", "missing"].map(is_url), [false; 2]);
    }
}
