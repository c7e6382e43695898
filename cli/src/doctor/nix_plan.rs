//! For `doctor PATH`: compares Nix's dry run, and the narinfos that Nix has cached, with what the node serves. Nix
//! caches both hits and misses, so it may build a path that the node has by now, or hold on to an old narinfo.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use attic_node_core::api::CacheView;
use attic_node_core::api::command_hints::ShellContext;
use attic_node_core::api::diagnosis::ServedPath;
use attic_node_core::api::inspect::Problem;
use attic_node_core::api::inspect::Severity::{Error, Notice};
use attic_store::{PathInfo, Signature, StoreDir, StorePath};

use crate::client::Client;
use crate::doctor::prove;
use crate::format::span;
use crate::machine::conf::sudo_user;
use crate::machine::narinfo_cache::{CachedNarinfo, NarinfoCache};
use crate::nix::LocalStore;
use crate::nix::installable::FlakeOutput;
use crate::nix::program::{NixRunError, nix_command, output_within};
use crate::nix::settings::{NixSettings, is_netrc_ignored_by_daemon};
use crate::nix_conf::is_same_cache;
use crate::ui::unix_now;

/// The paths that Nix would have to fetch for one requested path.
#[derive(Default)]
pub(super) struct PathsToFetch<'a> {
    /// The requested paths themselves.
    pub(super) roots: Vec<StorePath>,
    pub(super) served: Vec<(&'a CacheView, PathInfo)>,
    /// References that must come from another substituter.
    pub(super) unserved: Vec<StorePath>,
}

impl<'a> PathsToFetch<'a> {
    pub(super) fn add(&mut self, cache: &'a CacheView, served: &ServedPath) {
        self.served.push((cache, served.info.clone()));
    }

    /// The cache that serves all the paths, if there is one.
    fn only_cache(&self) -> Option<&CacheView> {
        if !self.unserved.is_empty() {
            return None;
        }
        let (first, _) = self.served.first()?;
        let has_all = self
            .served
            .iter()
            .all(|(cache, _)| cache.name == first.name);
        has_all.then_some(*first)
    }
}

/// The last check of `doctor PATH`, for paths that the node serves: whether Nix would really fetch them.
pub(super) struct NixDryRunCheck<'a> {
    pub(super) shell: &'a ShellContext,
    pub(super) client: &'a Client,
    pub(super) settings: &'a NixSettings,
    pub(super) needed_paths: &'a PathsToFetch<'a>,
    pub(super) dry_run: bool,
    /// The flake output that was named, if any.
    pub(super) flake: Option<&'a str>,
}

impl NixDryRunCheck<'_> {
    /// The reason why Nix would not fetch the paths, or why that cannot be determined.
    pub(super) async fn problem(&self) -> Option<Problem> {
        let narinfo_cache = NarinfoCache::open();
        for (cache, info) in &self.needed_paths.served {
            let url = self.client.endpoint().cache_url(&cache.name)?;
            let entries = |cached: &NarinfoCache| cached.entries(&url, info.path.hash());
            for cached in narinfo_cache.iter().flat_map(entries) {
                if let Some(problem) = self.check_cached_narinfo(cache, info, &cached).await {
                    return Some(problem);
                }
            }
        }
        // `doctor --dry-run` stops here: Nix would read the narinfos, which delays their expiry and starts downloads.
        if self.dry_run {
            return None;
        }
        let started = unix_now();
        let problem_found = match self.check_private_fetches().await {
            Some(problem) => Ok(Some(problem)),
            None => self.check_nix_plan(),
        };
        let problem_found = problem_found.unwrap_or_else(|error| {
            let title = "Nix cannot say whether it would fetch it";
            Some(Error.of(title, error.to_string(), "Correct what Nix names."))
        });
        // Our dry run must leave no cached misses behind. Open the database again, since Nix may have just made it.
        let Some(narinfo_cache) = NarinfoCache::open() else {
            let title =
                "The answers that the Nix daemon remembers were not compared with the node's";
            let hint = "If Nix does not fetch it, run this command with sudo.";
            return problem_found.or(Some(Notice.of(title, "", hint)));
        };
        narinfo_cache.forget_misses_since(started);
        problem_found
    }

    /// Has Nix fetch a test path (`prove`) from each private cache, as only a real download tests Nix's own token.
    async fn check_private_fetches(&self) -> Option<Problem> {
        let mut tried = BTreeSet::new();
        for (cache, _) in &self.needed_paths.served {
            if !cache.is_open()
                && tried.insert(&cache.name)
                && let Err(problem) = prove(self.shell, self.client, cache).await
            {
                return Some(problem);
            }
        }
        None
    }

    /// Reports an unexpired entry of Nix's cache that keeps it from fetching the path: a miss, or an outdated hit.
    async fn check_cached_narinfo(
        &self,
        cache: &CacheView,
        info: &PathInfo,
        cached: &CachedNarinfo,
    ) -> Option<Problem> {
        let age = unix_now().saturating_sub(cached.at);
        let Some(url) = &cached.nar_url else {
            return (age < self.setting_seconds(MISS_TTL))
                .then(|| self.remembered_miss(&info.path));
        };
        if age >= self.setting_seconds(HIT_TTL) {
            return None;
        }
        let substituter = self.client.endpoint().cache_url(&cache.name)?;
        let signatures = cached.signatures.split(' ');
        let difference =
            if !self.dry_run && self.client.probe_object(&cache.name, url).await.is_err() {
                "it names a file that the cache no longer has"
            } else if !is_trusted(self.settings, &substituter, info, signatures) {
                "it lacks the signature that the path has now"
            } else {
                return None;
            };
        let title = format!("Nix remembers an outdated answer for {}", info.path.name());
        Some(Error.of(title, difference, format!("Run {}.", self.fresh_fetch())))
    }

    /// Finds the paths that Nix cannot get, and tells a missing setting from a cached miss or an unpushed reference.
    fn check_nix_plan(&self) -> Result<Option<Problem>, NixRunError> {
        let mut unknown = paths_in_no_substituter(&self.needed_paths.unserved);
        if unknown.is_empty() {
            unknown = unknown_paths(nix_command("nix-store"), &self.needed_paths.roots)?;
        }
        for path in &unknown {
            if let Some((cache, _)) = self.served(path) {
                let url = self.client.endpoint().cache_url(&cache.name);
                let url = url.unwrap_or_default();
                if self.settings.has_substituter(&url) {
                    let problem = unknown_to_daemon(cache, &url);
                    return Ok(problem.or_else(|| Some(self.remembered_miss(path))));
                }
                let name = path.name();
                let title = format!("Nix does not ask \"{}\", which has {name}", cache.name);
                let hint = format!("Run `attic-node use {}`.", cache.name);
                return Ok(Some(Error.of(title, "", hint)));
            }
        }
        if !unknown.is_empty() {
            let names: Vec<String> = unknown.iter().take(NAMED_MAX).map(full_path).collect();
            let hint = "Push them with `sudo attic-node push` on a machine that has them.";
            let title = "No substituter has some of its references";
            return Ok(Some(Error.of(title, names.join(", "), hint)));
        }
        self.flake
            .map_or(Ok(None), |flake| self.check_flake_plan(flake))
    }

    /// Checks Nix's plan for the flake output too: a list in the flake's `nixConfig` replaces the machine's, unless Nix
    /// prints that it ignores the setting.
    fn check_flake_plan(&self, flake: &str) -> Result<Option<Problem>, NixRunError> {
        let store = LocalStore::system();
        let mut words = [&["build", "--dry-run"], &SHORT_TIMEOUT_OPTIONS[..]].concat();
        // A missing network is reported separately, and must not hide other causes.
        if self.settings.is_offline() {
            words.push("--substitute");
        }
        let printed = stderr_of(store.flake_command(&words, flake))?;
        let builds = printed.contains(WILL_BUILD);
        let config = FlakeOutput::parse(Path::new(flake))
            .and_then(|output| store.flake_settings(output))
            .unwrap_or_default();
        let is_ignored = |name: &str| {
            let quoted = format!("'{name}'");
            let mut lines = printed.lines();
            lines.any(|line| line.contains("ignoring") && line.contains(&quoted))
        };
        let flake_sets = |name: &str| !config[name].is_null() && !is_ignored(name);
        let override_problem = |name: &str| {
            let hint = format!("In flake.nix, write `extra-{name}` in place of `{name}`.");
            Some(Error.of(
                "Nix would build it, although the cache has it",
                format!("the flake's `nixConfig.{name}` replaces this machine's list"),
                hint,
            ))
        };
        if !builds {
            // Nix plans to fetch, but a dry run checks no signatures, so the flake's keys are compared here. They have
            // no effect if the daemon distrusts this user.
            let keys = config[TRUSTED_KEYS].to_string();
            let mut served = self.needed_paths.served.iter();
            let is_key_missing = served.any(|(cache, _)| !keys.contains(&cache.public_key));
            if flake_sets(TRUSTED_KEYS) && is_key_missing && !is_netrc_ignored_by_daemon() {
                return Ok(override_problem(TRUSTED_KEYS));
            }
            return Ok(None);
        }
        let lists = ["substituters", "binary-caches"];
        if let Some(name) = lists.into_iter().find(|name| flake_sets(name)) {
            return Ok(override_problem(name));
        }
        let hint =
            format!("Check the flake's `nixConfig`, and see `nix build --dry-run -vv {flake}`.");
        let title = "Nix would build it, although the cache has it";
        Ok(Some(Error.of(title, "", hint)))
    }

    fn remembered_miss(&self, path: &StorePath) -> Problem {
        let ttl = span(self.setting_seconds(MISS_TTL));
        let hint = format!("Wait {ttl} at most, or run {}.", self.fresh_fetch());
        let title = format!("Nix remembers a miss for {}", path.name());
        Error.of(title, "", hint)
    }

    /// The command that fetches the paths regardless of what Nix has cached. Only a trusted user may override the TTLs.
    fn fresh_fetch(&self) -> String {
        // Any user may run `nix copy`. With recursion, Nix would query the cache for the references that are here
        // already, and fail at those that only a public cache has.
        if self.needed_paths.served.len() <= COPIED_MAX
            && let Some(cache) = self.needed_paths.only_cache()
            && cache.public
            && let Some(url) = self.client.endpoint().cache_url(&cache.name)
        {
            let paths = path_arguments(self.needed_paths.served.iter().map(|(_, info)| &info.path));
            return format!(
                "`nix --extra-experimental-features nix-command copy --refresh --no-recursive --from {url} {paths}`"
            );
        }
        let sudo = if sudo_user().is_some() || is_netrc_ignored_by_daemon() {
            "sudo -i "
        } else {
            ""
        };
        let roots = path_arguments(self.needed_paths.roots.iter());
        format!("`{sudo}nix-store --realise --option {MISS_TTL} 0 --option {HIT_TTL} 0 {roots}`")
    }

    fn served(&self, path: &StorePath) -> Option<&(&CacheView, PathInfo)> {
        let mut served = self.needed_paths.served.iter();
        served.find(|(_, info)| info.path == *path)
    }

    fn setting_seconds(&self, setting: &str) -> u64 {
        let value = self.settings.get(setting).unwrap_or_default();
        value.parse().unwrap_or(0)
    }
}

/// Reports a cache that only the user's settings list, if the daemon does not trust this user.
fn unknown_to_daemon(cache: &CacheView, url: &str) -> Option<Problem> {
    let system = NixSettings::of_conf_dir("/etc/nix").ok()?;
    let is_allowed = system.has_substituter(url)
        || system
            .list("trusted-substituters")
            .any(|word| is_same_cache(word, url));
    (!is_allowed && is_netrc_ignored_by_daemon()).then(|| {
        Error.of(
            format!("The Nix daemon does not ask \"{}\"", cache.name),
            "its own settings lack that cache, and it does not trust yours",
            format!("Run `attic-node use {} --system`.", cache.name),
        )
    })
}

/// Whether Nix would take the path from the substituter at `url` with these signatures.
pub(super) fn is_trusted<'a>(
    settings: &NixSettings,
    url: &str,
    info: &PathInfo,
    signatures: impl Iterator<Item = &'a str>,
) -> bool {
    if info.ca.is_some() || settings.skips_signatures(url) {
        return true;
    }
    let keys = settings.trusted_keys();
    let signatures: Vec<Signature> = signatures.filter_map(|text| text.parse().ok()).collect();
    keys.verify(&info.fingerprint(&StoreDir::default()), &signatures)
        .is_some()
}

/// Queries with an empty store and narinfo cache, since a user cannot clear the misses that the daemon has cached.
fn paths_in_no_substituter(paths: &[StorePath]) -> Vec<StorePath> {
    let Ok(dir) = tempfile::tempdir() else {
        return Vec::new();
    };
    // Nix refuses a store below a symbolic link, which is where macOS has temporary files.
    let Ok(root) = dir.path().canonicalize() else {
        return Vec::new();
    };
    let mut command = nix_command("nix-store");
    command.arg("--store").arg(root);
    command
        .env("XDG_CACHE_HOME", dir.path())
        .env("NIX_CACHE_HOME", dir.path());
    let mut unknown = unknown_paths(command, paths).unwrap_or_default();
    unknown.retain(|path| paths.contains(path));
    unknown
}

/// The paths in these closures that this `nix-store` can neither fetch nor build.
fn unknown_paths(mut command: Command, paths: &[StorePath]) -> Result<Vec<StorePath>, NixRunError> {
    if paths.is_empty() {
        return Ok(Vec::new());
    }
    command
        .args(["--realise", "--dry-run"])
        .args(SHORT_TIMEOUT_OPTIONS)
        .args(paths.iter().map(full_path));
    let printed = stderr_of(command)?;
    let (_, unknown) = printed
        .split_once("don't know how to build")
        .unwrap_or_default();
    Ok(unknown
        .split_whitespace()
        .filter_map(|word| StorePath::parse_full(&StoreDir::default(), word).ok())
        .collect())
}

fn stderr_of(mut command: Command) -> Result<String, NixRunError> {
    let output = output_within(&mut command, PLAN_TIMEOUT)?;
    Ok(String::from_utf8_lossy_owned(output.stderr))
}

fn path_arguments<'a>(paths: impl Iterator<Item = &'a StorePath>) -> String {
    let mut words: Vec<String> = paths.map(full_path).collect();
    words.sort();
    words.dedup();
    words.join(" ")
}

pub(super) fn full_path(path: &StorePath) -> String {
    path.full(&StoreDir::default())
}

/// The most paths that one message names.
pub(super) const NAMED_MAX: usize = 5;
pub(super) const MISS_TTL: &str = "narinfo-cache-negative-ttl";
const HIT_TTL: &str = "narinfo-cache-positive-ttl";
/// More paths make a command too long to copy from a terminal.
const COPIED_MAX: usize = 20;
const TRUSTED_KEYS: &str = "trusted-public-keys";
/// **Source**: `printMissing` in Nix's `shared.cc`.
const WILL_BUILD: &str = "will be built";
/// With its defaults, Nix tries a public cache for minutes while the internet is down.
#[rustfmt::skip]
const SHORT_TIMEOUT_OPTIONS: [&str; 6] = ["--option", "connect-timeout", "3", "--option", "download-attempts", "1"];
/// The time limit of a dry run, which may have to evaluate a flake.
const PLAN_TIMEOUT: Duration = Duration::from_mins(2);

#[cfg(test)]
mod tests {
    use attic_store::signature::SecretKey;

    use super::*;
    use crate::fixtures::info;

    #[test]
    fn only_the_first_key_of_a_name_is_trusted() {
        let keys = [1, 2].map(|seed| SecretKey::generate("main", [seed; 32]).unwrap());
        let listed = format!("{} {}", keys[0].public(), keys[1].public());
        let settings = NixSettings::from_pairs(&[(TRUSTED_KEYS.to_owned(), listed)]);
        let info = info(1, 8, &[]);
        let trusted = keys.map(|key| {
            let signature = key.sign(info.fingerprint(&StoreDir::default()).as_ref());
            is_trusted(&settings, "", &info, signature.to_string().split(' '))
        });
        assert_eq!(trusted, [true, false]);
    }
}
