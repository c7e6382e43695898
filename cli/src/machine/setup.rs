//! A plain-data description of all that this program has set up on a machine, or is to set up. A command edits a copy
//! of the current [`MachineSetup`], and `plan` turns the differences into steps.

use std::collections::BTreeSet;

use attic_store::CacheName;
use reqwest::Url;

use crate::machine::build_hook::BuildHookSetup;
use crate::machine::hook::HookState;
use crate::machine::netrc::{NetrcLogin, TokenEntries};
use crate::machine::netrc_file::NetrcFile;
use crate::machine::new_caches::{NewCachePolicy, TeamCacheUse};
use crate::nix_conf::{Substituter, is_same_cache};
use crate::path_filter::FilterArgs;

/// The current or desired state of a machine. A plan changes only the fields in which the two differ.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MachineSetup {
    pub(crate) caches: Vec<UsedCache>,
    /// The caches whose lines are gone from nix.conf, although no command took them out.
    pub(super) lost_caches: Vec<(CacheName, Substituter)>,
    /// Whether the settings that nix.conf needs for any cache are up to date and in place, or absent without a cache.
    pub(crate) has_current_defaults: bool,
    /// Whether Nix is set not to query cache.nixos.org, which the node then does for it.
    pub(crate) is_offline: bool,
    /// Whether the node's configuration has cache.nixos.org as an upstream for that purpose.
    pub(crate) has_upstream: bool,
    /// `mesh.copies` in the node's configuration. `None` leaves it as it is.
    pub(crate) copies: Option<String>,
    /// The same for `store.size-cap`.
    pub(crate) size_cap: Option<String>,
    /// Patterns to add to `nix-store.exclude`.
    pub(crate) exclude: Vec<String>,
    pub(super) netrcs: Vec<NetrcTokens>,
    /// The post-build-hook of `install --push`, which queues each build.
    pub(crate) push_hook: HookState,
    /// The cache to which a service pushes what that hook queues.
    pub(crate) pusher: Option<CacheName>,
    /// The options on the command line of this service.
    pub(crate) push_filter: FilterArgs,
    /// The machine's `--packages-only`, for pushes and shared builds. `None` if no `install` has set it.
    pub(crate) packages_only: Option<bool>,
    /// A script of `queue hook` that the operator has named in nix.conf. A plan can only remove it.
    pub(crate) queue_hook: Option<String>,
    /// The hook of `build-once`.
    pub(crate) build_hook: BuildHookSetup,
    /// The caches and the hook of a CI job. They have their own lines in nix.conf, so ending the job removes only them.
    pub(crate) job_caches: Vec<Substituter>,
    pub(crate) job_hook: HookState,
    /// Whether Nix may use the cluster's future caches, and which are known already. `None` until `install` finishes.
    pub(crate) new_caches: Option<NewCachePolicy>,
    /// Whether Nix's `allowed-users` has to include the service's account. `None` leaves that setting as it is.
    pub(crate) needs_daemon: Option<bool>,
    /// `None` leaves the service as it is.
    pub(crate) service: Option<ServiceGoal>,
    /// Whether a running service must do without a `/proc` of its own.
    pub(crate) forbids_proc_mounts: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UsedCache {
    pub(crate) name: CacheName,
    pub(crate) substituter: Substituter,
    /// Whether its lines are as this version writes them, and no later line overrides them.
    pub(super) is_tidy: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServiceGoal {
    /// The service's files are up to date, and it is started now and at each boot.
    Running,
    /// The service's files are up to date, but nothing is started.
    Updated,
    /// The service is stopped and its files are removed. The data stays.
    Removed,
    /// Like `Removed`, and its data and its user are removed too.
    Purged,
}

/// This program's entries in one netrc file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NetrcTokens {
    pub(super) file: NetrcFile,
    pub(super) entries: TokenEntries,
    /// Whether Nix is set to read the file: always for a `Named` one, and for the others while they have our entries.
    pub(super) is_named: bool,
}

impl MachineSetup {
    /// Adds the cache, or sets its keys.
    pub(crate) fn use_cache(&mut self, name: &CacheName, substituter: &Substituter) {
        let keys = substituter.public_keys.clone();
        let mut caches = self.caches.iter_mut();
        match caches.find(|cache| cache.matches(name, &substituter.url)) {
            Some(cache) => {
                // A URL that is there may have parameters which a person added.
                if cache.substituter.url.is_empty() {
                    cache.substituter.url.clone_from(&substituter.url);
                }
                cache.substituter.public_keys = keys;
                cache.is_tidy = true;
            }
            None => self.caches.push(UsedCache {
                name: name.clone(),
                substituter: substituter.clone(),
                is_tidy: true,
            }),
        }
    }

    /// Adds a cache at the operator's wish, so that it stays if it ceases to be a team cache.
    pub(crate) fn use_named_cache(&mut self, name: &CacheName, substituter: &Substituter) {
        self.use_cache(name, substituter);
        if let Some(new_caches) = &mut self.new_caches {
            new_caches.team.remove(name);
        }
    }

    pub(super) fn remove_cache(&mut self, name: &CacheName, url: &str) {
        self.caches.retain(|cache| !cache.matches(name, url));
        self.lost_caches
            .retain(|(lost, cache)| lost != name || !is_same_cache(&cache.url, url));
    }

    /// Removes a cache at the operator's wish, so that it is not added again automatically.
    pub(crate) fn unuse_cache(&mut self, name: &CacheName, url: &str) {
        self.remove_cache(name, url);
        self.decline_cache(name);
    }

    /// Keeps a cache from being added automatically.
    pub(crate) fn decline_cache(&mut self, name: &CacheName) {
        if let Some(new_caches) = &mut self.new_caches {
            new_caches.known.insert(name.clone());
            new_caches.team.insert(name.clone(), TeamCacheUse::Declined);
        }
    }

    pub(crate) fn restore_caches(&mut self) {
        for (name, substituter) in std::mem::take(&mut self.lost_caches) {
            self.use_cache(&name, &substituter);
        }
    }

    /// Accepts that the lines of a cache are gone.
    pub(crate) fn forget_lost(&mut self, name: &CacheName) {
        self.lost_caches.retain(|(lost, _)| lost != name);
    }

    /// The URLs from which Nix takes a cache of this name.
    pub(crate) fn urls(&self, name: &CacheName) -> Vec<String> {
        let caches = self.caches.iter().filter(|cache| cache.name == *name);
        caches.map(|cache| cache.substituter.url.clone()).collect()
    }

    pub(crate) fn urls_missing_in(&self, other: &Self) -> Vec<String> {
        let dropped = self.caches.iter().filter(|cache| !other.has(cache));
        dropped.map(|cache| cache.substituter.url.clone()).collect()
    }

    /// Whether this setup has the cache, with whatever keys.
    pub(super) fn has(&self, cache: &UsedCache) -> bool {
        let mut caches = self.caches.iter();
        caches.any(|own| cache.matches(&own.name, &own.substituter.url))
    }

    /// Removes all that `install`, `use --system` and `build-once` have added to Nix, except tokens.
    pub(crate) fn clear_nix(&mut self) {
        self.caches.clear();
        self.lost_caches.clear();
        self.has_current_defaults = true;
        self.push_hook = HookState::default();
        self.pusher = None;
        self.push_filter = FilterArgs::default();
        self.queue_hook = None;
        self.build_hook = BuildHookSetup::default();
        self.new_caches = None;
        self.needs_daemon = Some(false);
    }

    /// Whether a hook of ours queues what Nix builds.
    pub(super) fn is_queueing_builds(&self) -> bool {
        self.push_hook != HookState::default() || self.queue_hook.is_some()
    }

    /// Removes the caches, the hook and the token of a CI job.
    pub(crate) fn end_job(&mut self) {
        self.job_caches.clear();
        self.job_hook = HookState::default();
        for tokens in &mut self.netrcs {
            tokens.remove(|login, _| login == NetrcLogin::Job);
        }
    }

    pub(crate) fn remove_token(&mut self, token: &str) {
        for tokens in &mut self.netrcs {
            tokens.remove(|_, stored| stored == token);
        }
    }

    /// The tokens that are not a job's.
    pub(super) fn machine_tokens(&self) -> BTreeSet<&str> {
        let entries = self.netrcs.iter().flat_map(|tokens| &tokens.entries);
        let of_machine = entries.filter(|((login, _), _)| *login == NetrcLogin::Machine);
        of_machine.map(|(_, token)| token.as_str()).collect()
    }

    /// Copies the netrc token for the host of the URL `from` to the host of `to`, unless that host has one.
    pub(super) fn copy_token(&mut self, from: &str, to: &str) {
        let (Some(from), Some(to)) = (host_of(from), host_of(to)) else {
            return;
        };
        for tokens in &mut self.netrcs {
            let token = tokens.machine_token(&from).map(str::to_owned);
            if token.is_some() && tokens.machine_token(&to).is_none() {
                tokens.set(NetrcLogin::Machine, &to, token.as_deref());
            }
        }
    }

    /// Our entries in `file`; `None` if the file could not be read.
    pub(super) fn tokens_in(&mut self, file: &NetrcFile) -> Option<&mut NetrcTokens> {
        self.netrcs.iter_mut().find(|tokens| tokens.file == *file)
    }
}

impl UsedCache {
    /// Whether its lines in nix.conf have both a URL and a key. A person may have deleted either.
    pub(super) fn is_complete(&self) -> bool {
        !self.substituter.url.is_empty() && !self.substituter.public_keys.is_empty()
    }

    /// Whether this is the cache `name` at `url`. A cache whose URL was deleted from nix.conf matches any URL.
    pub(super) fn matches(&self, name: &CacheName, url: &str) -> bool {
        let own = &self.substituter.url;
        self.name == *name && (own.is_empty() || is_same_cache(own, url))
    }
}

impl NetrcTokens {
    pub(super) fn machine_token(&self, host: &str) -> Option<&str> {
        let token = self.entries.get(&(NetrcLogin::Machine, host.to_owned()));
        token.map(String::as_str)
    }

    fn remove(&mut self, should_remove: impl Fn(NetrcLogin, &str) -> bool) {
        for ((login, host), token) in self.entries.clone() {
            if should_remove(login, &token) {
                self.set(login, &host, None);
            }
        }
    }

    pub(super) fn set(&mut self, login: NetrcLogin, host: &str, token: Option<&str>) {
        let key = (login, host.to_owned());
        match token {
            Some(token) => self.entries.insert(key, token.to_owned()),
            None => self.entries.remove(&key),
        };
        self.is_named = !self.entries.is_empty() || matches!(self.file, NetrcFile::Named(_));
    }
}

/// The host of a URL, as a netrc names it.
pub(crate) fn host_of(url: &str) -> Option<String> {
    let url = Url::parse(url).ok()?;
    Some(url.host_str()?.trim_matches(['[', ']']).to_owned())
}
