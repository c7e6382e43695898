//! A node's caches with their URLs and keys, and how a machine's Nix settings are updated to match them. The methods
//! only edit a [`MachineSetup`], which the caller then applies.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use attic_node_core::api::inspect::NodeSummary;
use attic_node_core::api::{CacheView, RenamedCache};
use attic_store::cache_name::CacheName;
use reqwest::Url;

use crate::client::{Client, Endpoint};
use crate::exit::Result;
use crate::machine::new_caches::{NewCachePolicy, TeamCacheUse};
use crate::machine::setup::{MachineSetup, UsedCache};
use crate::nix::LocalStore;
use crate::nix::settings::NixSettings;
use crate::nix_conf::Substituter;
use crate::ui::unix_now;

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct NodeCaches {
    pub(super) endpoint: Endpoint,
    pub(crate) caches: Vec<NodeCache>,
    /// Whether these are all of the node's caches. Only then does a missing cache count as destroyed.
    pub(super) is_complete: bool,
    /// The caches that the node has renamed because of a name clash, as on joining a cluster. Nix gets the new names.
    pub(super) renamed: Vec<RenamedCache>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct NodeCache {
    pub(crate) name: CacheName,
    pub(crate) substituter: Substituter,
    pub(crate) is_public: bool,
    pub(crate) is_shared: bool,
    pub(super) is_tenant_cache: bool,
    pub(crate) is_team_cache: bool,
    pub(super) store_dir: String,
    /// All former signing keys, even those that are still valid. The cache's lines in nix.conf are recognised by them.
    pub(super) ended_keys: Vec<String>,
}

impl NodeCaches {
    /// Fetches all caches, with a client that has the admin token.
    pub(crate) async fn fetch(admin: &Client) -> Result<Self> {
        Ok(Self::new(admin.endpoint(), &admin.caches().await?, true))
    }

    /// Takes the caches from a node's description of itself. It lists all of them only for the admin token.
    pub(crate) fn of(endpoint: &Endpoint, about: &NodeSummary) -> Self {
        let views = about.caches.iter().map(|cache| &cache.view);
        Self::new(endpoint, views, about.admin)
    }

    fn new<'a>(
        endpoint: &Endpoint,
        views: impl IntoIterator<Item = &'a CacheView>,
        is_complete: bool,
    ) -> Self {
        let cache = |view: &CacheView| {
            Some(NodeCache {
                name: view.name.clone(),
                substituter: substituter(endpoint, view)?,
                is_public: view.public,
                is_shared: view.shared,
                is_tenant_cache: view.tenant,
                is_team_cache: view.team,
                store_dir: view.store_dir.clone(),
                ended_keys: [&view.ended_keys[..], &view.old_public_keys].concat(),
            })
        };
        Self {
            endpoint: endpoint.clone(),
            caches: views.into_iter().filter_map(cache).collect(),
            is_complete,
            renamed: Vec::new(),
        }
    }

    pub(crate) fn get(&self, name: &CacheName) -> Option<&NodeCache> {
        self.caches.iter().find(|cache| cache.name == *name)
    }

    /// Whether Nix is set to use any cache at this node's address.
    pub(crate) fn is_used_in(&self, setup: &MachineSetup) -> bool {
        setup.caches.iter().any(|used| self.is_here(used))
    }

    /// Gives the caches in use their current keys, and drops those that were destroyed.
    ///
    /// A cache that nix.conf has at another address is recognised by its keys. It gets this node's URL if nothing
    /// listens at the old one (`is_abandoned`), as after a change of the node's setting `http.listen`.
    pub(crate) fn correct(&self, setup: &mut MachineSetup, is_abandoned: impl Fn(&str) -> bool) {
        for used in setup.caches.clone() {
            let url = &used.substituter.url;
            if self.is_here(&used) {
                let renames = self.renamed.iter().filter(|cache| cache.from == used.name);
                for name in renames.map(|cache| &cache.to).chain([&used.name]) {
                    match self.get(name) {
                        // A tenant has taken the name of a destroyed cache, and must not inherit Nix's trust.
                        Some(cache)
                            if cache.is_tenant_cache
                                && !cache.has_had_any(&used.substituter.public_keys) =>
                        {
                            setup.remove_cache(name, url);
                        }
                        Some(cache) => setup.use_cache(name, &cache.substituter),
                        None if self.is_complete => setup.remove_cache(name, url),
                        None => {}
                    }
                }
            } else if let Some(cache) = self.get(&used.name)
                && cache.has_had_any(&used.substituter.public_keys)
                && !url.is_empty()
            {
                let mut substituter = cache.substituter.clone();
                if is_abandoned(url) && !self.is_remote() {
                    setup.remove_cache(&used.name, url);
                    if !cache.is_public {
                        setup.copy_token(url, &substituter.url);
                    }
                } else {
                    substituter.url.clone_from(url);
                }
                // Another node's URL gets our keys only for a shared cache: once we leave the cluster, the keys differ.
                if cache.is_shared || substituter.url != *url {
                    setup.use_cache(&used.name, &substituter);
                }
            }
        }
    }

    /// Follows the team caches. Adds the cluster's other new caches if the operator has agreed to that, and records that
    /// they were seen.
    pub(crate) fn add_new_caches(&self, setup: &mut MachineSetup, store_dir: &str) {
        let Some(mut new_caches) = setup.new_caches.take() else {
            return;
        };
        new_caches.known.retain(|name| self.get(name).is_some());
        new_caches
            .team
            .retain(|name, state| *state == TeamCacheUse::Declined || self.get(name).is_some());
        for cache in &self.caches {
            cache.follow_team_mark(setup, &mut new_caches, store_dir);
        }
        for cache in self.caches.iter().filter(|cache| cache.is_shared) {
            let is_new = new_caches.known.insert(cache.name.clone());
            if is_new
                && new_caches.is_agreed == Some(true)
                && cache.is_safe_for_all_users(store_dir)
            {
                setup.use_cache(&cache.name, &cache.substituter);
            }
        }
        setup.new_caches = Some(new_caches);
    }

    /// Makes the changes of `install`, which trusts the team caches and the cache `pushed`. With `answer`, the operator accepts
    /// or declines the other public caches. `is_first` is set only at the first `install` or on joining, so that a
    /// removed cache does not come back unless it is named.
    pub(crate) fn install(
        &self,
        setup: &mut MachineSetup,
        store_dir: &str,
        is_first: bool,
        pushed: Option<&CacheName>,
        answer: Option<bool>,
    ) {
        for cache in &self.caches {
            let is_default = (cache.is_main() && cache.is_team_cache) || answer == Some(true);
            let is_wanted = pushed == Some(&cache.name) || (is_first && is_default);
            if is_wanted && cache.is_safe_for_all_users(store_dir) {
                setup.use_named_cache(&cache.name, &cache.substituter);
            }
        }
        // A changed answer applies only to the caches that appear after it.
        let new_caches = setup.new_caches.get_or_insert_with(NewCachePolicy::default);
        if answer.is_some() && answer != new_caches.is_agreed {
            new_caches.is_agreed = answer;
            let shared = self.caches.iter().filter(|cache| cache.is_shared);
            let names = shared.map(|cache| cache.name.clone());
            new_caches.known.extend(names);
        }
        self.add_new_caches(setup, store_dir);
        setup.has_current_defaults = true;
    }

    /// Whether this node no longer lists a cache that `setup` uses from it, or has recorded as seen.
    pub(crate) fn is_missing_any_of(&self, setup: &MachineSetup) -> bool {
        let used = setup.caches.iter().filter(|used| self.is_here(used));
        let known = setup.new_caches.iter().flat_map(|new| &new.known);
        used.map(|used| &used.name)
            .chain(known)
            .any(|name| self.get(name).is_none())
    }

    /// Whether the cache's URL in nix.conf is at this node's address.
    fn is_here(&self, used: &UsedCache) -> bool {
        self.endpoint.is_url_of(&used.name, &used.substituter.url)
    }

    fn is_remote(&self) -> bool {
        !self.endpoint.is_loopback() && local_address(&self.endpoint.to_string()).is_none()
    }
}

impl NodeCache {
    pub(crate) fn is_main(&self) -> bool {
        self.name.as_str() == "main"
    }

    /// Adds the cache when it becomes a team cache, and removes it when that ends. The operator's own choices stay.
    fn follow_team_mark(
        &self,
        setup: &mut MachineSetup,
        policy: &mut NewCachePolicy,
        store_dir: &str,
    ) {
        let name = &self.name;
        let url = &self.substituter.url;
        let is_wanted = self.is_team_cache && self.is_safe_for_all_users(store_dir);
        let is_used = setup.caches.iter().any(|used| used.matches(name, url));
        let next = match (policy.team.get(name), is_wanted) {
            // Only `install` adds `main` at first, because earlier releases kept no record of `unuse main`.
            (None, true) if self.is_main() && !is_used => return,
            // The operator has added it.
            (None | Some(TeamCacheUse::Ended), true) if is_used && !self.is_main() => return,
            (None | Some(TeamCacheUse::Ended), true) => {
                setup.use_cache(name, &self.substituter);
                TeamCacheUse::Followed
            }
            (Some(TeamCacheUse::Followed), false) => {
                if policy.is_agreed != Some(true) || !self.is_safe_for_all_users(store_dir) {
                    setup.remove_cache(name, url);
                }
                TeamCacheUse::Ended
            }
            _ => return,
        };
        policy.team.insert(name.clone(), next);
    }

    /// Whether Nix may be set to use the cache for all users, without anybody naming it. A private cache would become
    /// readable to them all, and a tenant's would let the tenant run code here.
    pub(crate) fn is_safe_for_all_users(&self, store_dir: &str) -> bool {
        self.is_public && !self.is_tenant_cache && self.store_dir == store_dir
    }

    /// The keys that were retired or have run out.
    pub(crate) fn invalid_keys(&self) -> impl Iterator<Item = &String> {
        let valid = &self.substituter.public_keys;
        self.ended_keys.iter().filter(|key| !valid.contains(key))
    }

    /// Whether one of `keys` is or was this cache's, which tells it from another cache of the same name.
    fn has_had_any(&self, keys: &[String]) -> bool {
        let mut own = self.substituter.public_keys.iter().chain(&self.ended_keys);
        own.any(|key| keys.contains(key))
    }
}

pub(crate) fn store_dir() -> String {
    LocalStore::system().store_dir.as_str().to_owned()
}

/// Whether `url` leads to a port of this machine on which nothing listens.
pub(crate) fn is_abandoned(url: &str) -> bool {
    local_address(url).is_some_and(|address| {
        let connected = TcpStream::connect_timeout(&address, Duration::from_secs(1));
        connected.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    })
}

/// The address in `url`, if it is one of this machine. Only such an address can be bound.
fn local_address(url: &str) -> Option<SocketAddr> {
    let url = Url::parse(url).ok()?;
    let host = match url.host_str()? {
        "localhost" => "127.0.0.1",
        host => host.trim_matches(['[', ']']),
    };
    let address = SocketAddr::new(host.parse().ok()?, url.port_or_known_default()?);
    UdpSocket::bind((address.ip(), 0)).ok()?;
    Some(address)
}

/// The URL and valid keys of a cache. `None` if the endpoint is a Unix socket, which Nix cannot use.
pub(crate) fn substituter(endpoint: &Endpoint, cache: &CacheView) -> Option<Substituter> {
    // Expiry is checked here, since the cache drops an expired key only while an administrator is online.
    let has_ended = |key: &String| {
        let mut retiring = cache.retiring_keys.iter();
        retiring.any(|retiring| retiring.key == *key && retiring.until <= unix_now())
    };
    let keys = std::iter::once(&cache.public_key)
        .chain(cache.old_public_keys.iter().filter(|key| !has_ended(key)));
    Some(Substituter {
        url: endpoint.cache_url(&cache.name)?,
        public_keys: keys.cloned().collect(),
    })
}

/// The caches of the node at `endpoint` that Nix is set to use.
pub(crate) fn in_use<'a>(
    settings: &NixSettings,
    endpoint: &Endpoint,
    about: &'a NodeSummary,
) -> Vec<&'a CacheView> {
    let views = about.caches.iter().map(|cache| &cache.view);
    let used = views.filter(|cache| url_in_use(settings, endpoint, &cache.name).is_some());
    used.collect()
}

/// The substituter in Nix's settings that is this cache of the node, as it is spelled there.
pub(crate) fn url_in_use<'a>(
    settings: &'a NixSettings,
    endpoint: &Endpoint,
    cache: &CacheName,
) -> Option<&'a str> {
    settings
        .substituters()
        .find(|url| endpoint.is_url_of(cache, url))
}
