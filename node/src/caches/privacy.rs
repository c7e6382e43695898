//! Gathers the inputs from which [`decide_audience`] decides who may see a path. All of it may block on the disk.
//!
//! Call [`PrivacyChecker::snapshot`] once for a batch of paths, then [`PrivacySnapshot::of_path`] for each,
//! or [`PrivacySnapshot::audience_of_hash`] if only the hash is known. The inputs come from the store, from the
//! cluster's logs, and from the [history](super::private_history), which remembers what both have dropped.
//!
//! A tenant, an outsider with her own caches on this node, can push any store path and give her key any name. So her
//! cache never makes a path public. It makes a path private only on a machine whose Nix uses that cache, has pushed
//! the path, or has it with her verified signature.

use std::path::PathBuf;
use std::sync::Arc;

use attic_p2p::ids::CacheId;
use attic_store::{PathInfo, PublicKey, StoreDir, StorePathHash, TrustedKeys};

use crate::caches::announce::{Announce, LoggedCache};
use crate::caches::audience::{Audience, Missing, PathFacts, PrivateCache, audience};
use crate::caches::private_history::short_hash;
use crate::caches::publish::Publisher;
use crate::caches::{Cache, Snapshot};
use crate::config::NixStoreConfig;
use crate::config::keys::NIXOS_KEY;
use crate::nix_conf::trusted_keys;

/// Creates the snapshots with which pushes, lookups and the shared Nix store check whether a path is private.
pub(crate) struct Privacy {
    publisher: Publisher,
    /// The keys whose signature makes a path public.
    pub(crate) public_keys: TrustedKeys,
    nix_root: PathBuf,
}

/// The caches and keys that a node knows at one moment.
pub(crate) struct Knowledge<'a> {
    privacy: &'a Privacy,
    caches: Arc<Snapshot>,
    pub(crate) cluster: Option<Arc<dyn Announce>>,
    /// The private caches in the cluster's logs.
    logged: Vec<PrivateCache>,
    /// The tenants' private caches that the machine's Nix does not use.
    unused: Vec<PrivateCache>,
    /// The keys that private caches have or had.
    pub(crate) keys: Vec<(PrivateCache, PublicKey)>,
    pub(crate) missing: Option<Missing>,
    pub(crate) version: PrivacyVersion,
}

/// A value that changes whenever a path may have become private, or an unknown audience may have become known.
#[derive(Clone, PartialEq)]
pub(crate) struct PrivacyVersion {
    caches: u64,
    history: usize,
    unused: Vec<PrivateCache>,
    missing: Option<Missing>,
}

impl Privacy {
    pub(crate) fn new(config: &NixStoreConfig, publisher: Publisher) -> Privacy {
        let configured = config.public_keys.iter().cloned();
        Privacy {
            publisher,
            public_keys: configured.chain(NIXOS_KEY.parse().ok()).collect(),
            nix_root: config.root.clone(),
        }
    }

    /// Takes a snapshot for checking the paths of this machine.
    pub(crate) fn now(&self) -> Knowledge<'_> {
        self.knowledge(|| trusted_keys(&self.nix_root))
    }

    /// Takes a snapshot for checking the paths of another machine, whose Nix trusts these keys.
    pub(crate) fn for_client(&self, trusted: &[PublicKey]) -> Knowledge<'_> {
        self.knowledge(|| trusted.to_vec())
    }

    fn knowledge(&self, trusted: impl FnOnce() -> Vec<PublicKey>) -> Knowledge<'_> {
        // The counters are read first, so that a change during this call leads to a different version.
        let generation = self.publisher.caches.generation();
        let history = self.publisher.caches.private_history.len();
        let caches = self.publisher.caches.snapshot();
        let cluster = self.publisher.cluster.get();
        // This is read before the logs. Otherwise a key that arrives in between would hide that they were incomplete.
        let awaits_key = cluster
            .as_ref()
            .is_some_and(|cluster| cluster.awaits_read_key());
        let logged = cluster
            .as_ref()
            .map_or_else(Vec::new, |cluster| cluster.private_caches());
        let keys = self.publisher.caches.private_keys(&logged);
        let mut unused = self.tenants(&caches, &logged);
        if !unused.is_empty() {
            let trusted = trusted();
            for (used, _) in keys.iter().filter(|(_, key)| trusted.contains(key)) {
                unused.retain(|cache| cache.name != used.name);
            }
        }
        let needs_logs = |cache: PrivateCache| cache.id.is_some() && !unused.contains(&cache);
        let mut private = caches.values().filter_map(|cache| cache.as_private());
        let missing = match &cluster {
            Some(_) if awaits_key => Some(Missing::Key),
            None if private.any(needs_logs) => Some(Missing::Logs),
            Some(_) | None => None,
        };
        Knowledge {
            privacy: self,
            logged: logged.into_iter().map(|entry| entry.cache).collect(),
            version: PrivacyVersion {
                caches: generation,
                history,
                unused: unused.clone(),
                missing,
            },
            unused,
            keys,
            caches,
            cluster,
            missing,
        }
    }

    /// Returns the private caches that are a tenant's, or were when they were destroyed.
    fn tenants(&self, caches: &Snapshot, logged: &[LoggedCache]) -> Vec<PrivateCache> {
        let mut marks = self.publisher.caches.private_history.tenant_marks();
        marks.extend(
            logged
                .iter()
                .map(|entry| (entry.cache.clone(), entry.is_tenants)),
        );
        for cache in caches.values() {
            marks.extend(cache.as_private().map(|private| (private, false)));
        }
        marks.retain(|private, is_tenants| {
            let present = caches.values().find(|cache| cache.is_or_was(private));
            present.map_or(*is_tenants, |cache| cache.settings.tenant)
        });
        marks.into_keys().collect()
    }

    /// Removes from `caches` the tenants' caches that this machine's Nix does not use.
    pub(crate) fn retain_used(&self, caches: &mut Vec<Arc<Cache>>) {
        if caches.iter().any(|cache| cache.settings.tenant) {
            let trusted = trusted_keys(&self.nix_root);
            caches.retain(|cache| {
                let mut keys = cache.own_keys.keys().iter();
                !cache.settings.tenant || keys.any(|key| trusted.contains(key))
            });
        }
    }

    /// Whether this node has ever had a private cache. If not, no privacy check reads the disk.
    pub(crate) fn has_private_history(&self) -> bool {
        let caches = &self.publisher.caches;
        caches.private_history.len() > 0
            || caches
                .snapshot()
                .values()
                .any(|cache| !cache.settings.public)
    }
}

impl Knowledge<'_> {
    /// Whether there is or was a private cache, even if only the logs show it so far.
    pub(crate) fn has_private_caches(&self) -> bool {
        !self.logged.is_empty() || self.privacy.has_private_history()
    }

    /// Decides who may see a path whose signatures are known.
    pub(crate) fn of_path(&self, info: &PathInfo) -> Audience {
        audience(self.facts(info))
    }

    /// Decides who may be told a hash in a message about `cache`.
    pub(crate) fn of_hash(&self, cache: CacheId, hash: &StorePathHash) -> Audience {
        audience(self.facts_of_hash(cache, hash))
    }

    /// Gathers the inputs for a hash in a message about `cache`.
    pub(crate) fn facts_of_hash(&self, cache: CacheId, hash: &StorePathHash) -> PathFacts {
        let mut facts = self.holders(hash);
        if needs_publication(&facts) {
            // A tenant's cache counts too: its own logs have named the hash to everybody.
            facts.is_published = self.caches.values().any(|asked| {
                asked.settings.public
                    && asked.settings.shared_as == Some(cache)
                    && self.has(asked, hash)
            });
        }
        facts
    }

    /// Decides to whom a Nix store may offer a path that has signatures under these key names. Verifying the signatures
    /// of an entire store would take minutes, so `info` is called only where a tenant may have chosen the name.
    pub(crate) fn of_signers(
        &self,
        hash: &StorePathHash,
        signers: &[&str],
        info: impl FnOnce() -> Option<PathInfo>,
    ) -> Audience {
        let has_signed = |key: &PublicKey| signers.contains(&key.name());
        let mut facts = self.holders(hash);
        facts.signed_by = self.owners_of(has_signed);
        let is_claimed = |cache: &PrivateCache| facts.held_by_tenants.contains(cache);
        let mut verified = Vec::new();
        if facts.signed_by.iter().any(is_claimed)
            && let Some(info) = info()
        {
            verified = self.owners_of(|key| self.has_signed(key, &info));
        }
        facts
            .signed_by
            .retain(|cache| !self.unused.contains(cache) || verified.contains(cache));
        // A key name proves nothing, so the name of a public key never outweighs that of a private cache's key.
        if facts.signed_by.is_empty() && needs_publication(&facts) {
            facts.is_published = self.privacy.public_keys.keys().iter().any(has_signed)
                || self.public_caches().any(|cache| self.has(cache, hash));
        }
        audience(facts)
    }

    /// Gathers all inputs for a path, for a caller that adds to them or filters them before it decides.
    pub(crate) fn facts(&self, info: &PathInfo) -> PathFacts {
        let mut facts = self.holders(info.path.hash());
        facts.signed_by = self.owners_of(|key| self.has_signed(key, info));
        self.add_publication(&mut facts, info);
        facts
    }

    /// Sets `is_published`, unless the other inputs make the path public anyway.
    pub(crate) fn add_publication(&self, facts: &mut PathFacts, info: &PathInfo) {
        if needs_publication(facts) {
            facts.is_published = self.is_published(info);
        }
    }

    /// Whether a key like that of cache.nixos.org has signed the path, or a public cache has it
    /// with these contents. A NarSize of 0 stands for a path that Nix has collected: any contents count.
    pub(crate) fn is_published(&self, info: &PathInfo) -> bool {
        if info.nar_size == 0 {
            return self
                .public_caches()
                .any(|cache| self.has(cache, info.path.hash()));
        }
        let mut public_keys = self.privacy.public_keys.keys().iter();
        public_keys.any(|key| self.has_signed(key, info))
            || self
                .public_caches()
                .any(|cache| self.has_build(cache, info))
    }

    /// Whether `key` has signed the path, for the store directory of any cache.
    pub(crate) fn has_signed(&self, key: &PublicKey, info: &PathInfo) -> bool {
        let usual = StoreDir::default();
        let others = self
            .caches
            .values()
            .map(|cache| &cache.settings.store_dir)
            .filter(|dir| **dir != usual);
        let mut signatures = info.signatures.iter();
        signatures.any(|signature| {
            signature.key_name() == key.name()
                && others
                    .clone()
                    .chain([&usual])
                    .any(|dir| key.verify(info.fingerprint(dir).as_ref(), signature))
        })
    }

    /// Gathers the inputs that need only the hash: the private caches that have had the path. Signatures and
    /// publication are left out.
    pub(crate) fn holders(&self, hash: &StorePathHash) -> PathFacts {
        let Publisher { store, caches, .. } = &self.privacy.publisher;
        let mut facts = PathFacts {
            missing: self.missing,
            ..PathFacts::default()
        };
        let mut holders = caches.private_history.holders(short_hash(hash));
        for cache in self.caches.values().filter(|cache| !cache.settings.public) {
            match store.listed_path(&cache.name, hash) {
                Ok(Some(_)) => holders.extend(cache.as_private()),
                Ok(None) => {}
                Err(_) => facts.missing = Some(Missing::Store),
            }
        }
        for cache in &self.logged {
            if let Some(cluster) = &self.cluster
                && cache.id.is_some_and(|id| cluster.has_or_had(id, hash))
            {
                holders.push(cache.clone());
            }
        }
        holders.sort();
        holders.dedup();
        for cache in holders {
            self.add_holder(&mut facts, hash, cache);
        }
        facts
    }

    pub(crate) fn add_holder(
        &self,
        facts: &mut PathFacts,
        hash: &StorePathHash,
        cache: PrivateCache,
    ) {
        let history = &self.privacy.publisher.caches.private_history;
        if self.unused.contains(&cache) && !history.is_own_path(hash) {
            facts.held_by_tenants.push(cache);
        } else {
            facts.held_by.push(cache);
        }
    }

    pub(crate) fn public_keys(&self) -> &TrustedKeys {
        &self.privacy.public_keys
    }

    /// Whether a private cache that counts on this machine has the path now.
    pub(crate) fn is_held(&self, hash: &StorePathHash) -> bool {
        self.has_any(&self.holders(hash).held_by, hash)
    }

    /// Whether one of these caches is still private, and has the path now.
    pub(crate) fn has_any(&self, among: &[PrivateCache], hash: &StorePathHash) -> bool {
        self.caches.values().any(|cache| {
            !cache.settings.public
                && among.iter().any(|private| cache.is_or_was(private))
                && self.has(cache, hash)
        })
    }

    /// Whether a private cache has ever had the path with this [`short_hash`].
    pub(crate) fn was_private(&self, path: u64) -> bool {
        let history = &self.privacy.publisher.caches.private_history;
        !history.holders(path).is_empty()
    }

    fn owners_of(&self, is_wanted: impl Fn(&PublicKey) -> bool) -> Vec<PrivateCache> {
        self.keys
            .iter()
            .filter(|(_, key)| is_wanted(key))
            .map(|(cache, _)| cache.clone())
            .collect()
    }

    /// Returns the caches whose paths count as published.
    fn public_caches(&self) -> impl Iterator<Item = &Arc<Cache>> {
        self.caches
            .values()
            .filter(|cache| cache.settings.public && !cache.settings.tenant)
    }

    /// Like [`is_in_cache`](Self::is_in_cache), for the path with these contents.
    fn has_build(&self, cache: &Cache, info: &PathInfo) -> bool {
        let Publisher { store, cluster, .. } = &self.privacy.publisher;
        let row = store.listed_path(&cache.name, info.path.hash());
        matches!(row, Ok(Some(row)) if row.info.nar_hash == info.nar_hash)
            || cluster
                .of(cache)
                .is_some_and(|(id, cluster)| cluster.has_build(id, info))
    }

    /// Whether the cache has the path now, on any member.
    fn has(&self, cache: &Cache, hash: &StorePathHash) -> bool {
        let Publisher { store, cluster, .. } = &self.privacy.publisher;
        matches!(store.listed_path(&cache.name, hash), Ok(Some(_)))
            || cluster
                .of(cache)
                .is_some_and(|(id, cluster)| cluster.is_announced(id, hash))
    }
}

/// Whether a path is public only if it is published. Checking for publication is expensive, and rarely needed.
fn needs_publication(facts: &PathFacts) -> bool {
    audience(facts.clone()) != Audience::Everybody
}
