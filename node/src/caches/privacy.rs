//! Gathers the inputs from which [`decide_audience`] decides who may see a path. All of it may block on the disk.
//!
//! A path is private if a private cache has had or signed it, unless it is also published to everybody: in a public
//! cache, or signed by a key like that of cache.nixos.org. If missing inputs could hide a private cache, the answer is
//! unknown. The inputs come from the store, the members' logs, and the [history](super::private_history) of both.
//!
//! A tenant can push any store path and give her key any name. So her cache never makes a path public. It makes a path
//! private only on a machine whose Nix uses that cache, has pushed the path, or has it with her verified signature.
//!
//! A machine without a node remembers no push. For it, a tenant's path is private only while her cache has it, and only
//! when it pushes under the same token subject.

use std::path::PathBuf;
use std::sync::Arc;

use attic_p2p::ids::CacheId;
use attic_store::{PathInfo, PublicKey, StoreDir, StorePathHash, TrustedKeys};

use crate::caches::audience::{
    Audience, AudienceInputs, PrivateCacheId, UnknownAudienceCause, decide_audience,
};
use crate::caches::private_caches::{LoggedPrivateCache, logged_private_caches};
use crate::caches::private_history::short_hash;
use crate::caches::publish::Publisher;
use crate::caches::{Cache, CachesByName};
use crate::config::NixStoreConfig;
use crate::config::keys::NIXOS_KEY;
use crate::config::nix_conf::trusted_keys;
use crate::directory::view::DirectoryView;

/// Creates the snapshots with which pushes, lookups and the shared Nix store check whether a path is private.
pub(crate) struct PrivacyChecker {
    publisher: Publisher,
    /// The keys whose signature makes a path public.
    pub(crate) public_keys: TrustedKeys,
    nix_root: PathBuf,
}

/// The caches and keys that a node knows at one moment.
pub(crate) struct PrivacySnapshot<'a> {
    privacy: &'a PrivacyChecker,
    caches: Arc<CachesByName>,
    pub(crate) view: Option<DirectoryView>,
    /// The private caches in the cluster's logs.
    logged: Vec<PrivateCacheId>,
    /// The tenants' private caches that the machine's Nix does not use, that is, whose keys it does not trust.
    unused_caches: Vec<PrivateCacheId>,
    /// The keys that private caches have or had.
    pub(crate) keys: Vec<(PrivateCacheId, PublicKey)>,
    pub(crate) unknown_cause: Option<UnknownAudienceCause>,
    pub(crate) version: PrivacyVersion,
}

/// A value that changes whenever a path may have become private, or an unknown audience may have become known.
#[derive(Clone, PartialEq)]
pub(crate) struct PrivacyVersion {
    caches: u64,
    history: usize,
    unused_caches: Vec<PrivateCacheId>,
    unknown_cause: Option<UnknownAudienceCause>,
}

impl PrivacyChecker {
    pub(crate) fn new(config: &NixStoreConfig, publisher: Publisher) -> Self {
        let configured = config.public_keys.iter().cloned();
        Self {
            publisher,
            public_keys: configured.chain(NIXOS_KEY.parse().ok()).collect(),
            nix_root: config.root.clone(),
        }
    }

    /// Takes a snapshot for checking a batch of this machine's paths.
    pub(crate) fn now(&self) -> PrivacySnapshot<'_> {
        self.build_snapshot(|| trusted_keys(&self.nix_root), &[])
    }

    /// Takes a snapshot for checking the paths of another machine, whose Nix trusts the keys in `trusted`, and which
    /// knows the keys in `private` to be those of private caches.
    pub(crate) fn for_client(
        &self,
        trusted: &[PublicKey],
        private: &[PublicKey],
    ) -> PrivacySnapshot<'_> {
        self.build_snapshot(|| trusted.to_vec(), private)
    }

    fn build_snapshot(
        &self,
        trusted: impl FnOnce() -> Vec<PublicKey>,
        foreign_keys: &[PublicKey],
    ) -> PrivacySnapshot<'_> {
        // The counters are read first, so that a change during this call leads to a different version.
        let generation = self.publisher.caches.generation();
        let history = self.publisher.caches.private_history.len();
        let caches = self.publisher.caches.snapshot();
        let cluster = self.publisher.cluster.get();
        let view = cluster.as_ref().map(|cluster| cluster.view().clone());
        // The read keys are checked before the logs are read, or a key that arrives in between would hide that they
        // were incomplete.
        let awaits_key = cluster.is_some_and(|cluster| cluster.is_awaiting_read_key());
        let logged = view.as_ref().map_or_else(Vec::new, logged_private_caches);
        let keys = self.publisher.caches.private_keys(&logged, foreign_keys);
        let mut unused_caches = self.tenant_caches(&caches, &logged);
        if !unused_caches.is_empty() {
            let trusted = trusted();
            for (used, _) in keys.iter().filter(|(_, key)| trusted.contains(key)) {
                unused_caches.retain(|cache| cache.name != used.name);
            }
        }
        // Other members may have pushed to a shared private cache, and only the cluster's logs show those paths.
        let needs_logs =
            |cache: PrivateCacheId| cache.id.is_some() && !unused_caches.contains(&cache);
        let mut private = caches.values().filter_map(|cache| cache.as_private());
        let unknown_cause = match &view {
            Some(_) if awaits_key => Some(UnknownAudienceCause::MissingReadKey),
            None if private.any(needs_logs) => Some(UnknownAudienceCause::LogsNotRead),
            Some(_) | None => None,
        };
        PrivacySnapshot {
            privacy: self,
            logged: logged.into_iter().map(|entry| entry.cache).collect(),
            version: PrivacyVersion {
                caches: generation,
                history,
                unused_caches: unused_caches.clone(),
                unknown_cause,
            },
            unused_caches,
            keys,
            caches,
            view,
            unknown_cause,
        }
    }

    /// Returns the tenants' private caches. Current settings override the logs, and the logs override the history.
    fn tenant_caches(
        &self,
        caches: &CachesByName,
        logged: &[LoggedPrivateCache],
    ) -> Vec<PrivateCacheId> {
        // This maps each private cache to whether it is a tenant's. `false` is a placeholder: `retain` reads settings.
        let mut marks = self.publisher.caches.private_history.tenant_marks();
        for entry in logged {
            marks.insert(entry.cache.clone(), entry.is_tenant_cache);
        }
        for cache in caches.values() {
            marks.extend(cache.as_private().map(|private| (private, false)));
        }
        marks.retain(|private, is_tenant_cache| {
            let present = caches.values().find(|cache| cache.is_or_was(private));
            present.map_or(*is_tenant_cache, |cache| cache.settings.tenant)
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

    /// Whether the paths that are requested from a cache may appear in the log and the status. Nix looks private paths
    /// up in public caches too, so a node that knows of any private cache names none.
    pub(crate) fn may_name_paths(&self, cache: &Cache) -> bool {
        cache.settings.public && !self.has_private_history()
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

impl PrivacySnapshot<'_> {
    /// Whether there is or was a private cache, even if only the logs show it so far.
    pub(crate) fn has_private_caches(&self) -> bool {
        !self.logged.is_empty() || self.privacy.has_private_history()
    }

    /// Decides who may see a path whose signatures are known.
    pub(crate) fn of_path(&self, info: &PathInfo) -> Audience {
        decide_audience(self.inputs(info))
    }

    /// Decides who may be told a path's hash in a message about `cache`, when the path's signatures are not at hand.
    pub(crate) fn audience_of_hash(&self, cache: CacheId, hash: &StorePathHash) -> Audience {
        decide_audience(self.inputs_for_hash(cache, hash))
    }

    pub(crate) fn inputs_for_hash(&self, cache: CacheId, hash: &StorePathHash) -> AudienceInputs {
        let mut inputs = self.hash_only_inputs(hash);
        if needs_publication(&inputs) {
            // If `cache` is public and has the path, its logs have told everybody the hash, even if it is a tenant's.
            inputs.is_published = self.caches.values().any(|candidate| {
                candidate.settings.public
                    && candidate.settings.shared_as == Some(cache)
                    && self.has(candidate, hash)
            });
        }
        inputs
    }

    /// Decides to whom a Nix store may offer a path. Verifying a whole store's signatures would take minutes, so a
    /// matching key name suffices to make a path private. But a tenant may copy any key name, so her cache, if unused
    /// here, counts only with a verified signature. `info` is loaded for that only if such a cache has had the path.
    /// Another team may copy a key name too, so a match with one of its keys is always verified.
    pub(crate) fn audience_by_key_names(
        &self,
        hash: &StorePathHash,
        key_names: &[&str],
        info: impl FnOnce() -> Option<PathInfo>,
    ) -> Audience {
        let has_signed = |key: &PublicKey| key_names.contains(&key.name());
        let mut inputs = self.hash_only_inputs(hash);
        inputs.signed_by = self.caches_with_key(has_signed);
        let is_tenant_with_path = |cache: &PrivateCacheId| inputs.in_tenant_caches.contains(cache);
        let mut verified = Vec::new();
        let is_foreign = inputs.signed_by.iter().any(PrivateCacheId::is_foreign);
        if (is_foreign || inputs.signed_by.iter().any(is_tenant_with_path))
            && let Some(info) = info()
        {
            if is_foreign {
                return self.of_path(&info);
            }
            verified = self.caches_with_key(|key| self.has_signed(key, &info));
        }
        inputs
            .signed_by
            .retain(|cache| !self.unused_caches.contains(cache) || verified.contains(cache));
        // Key names can be forged, so a well-known key's name counts only if no private cache's key name is present.
        if inputs.signed_by.is_empty() && needs_publication(&inputs) {
            inputs.is_published = self.privacy.public_keys.keys().iter().any(has_signed)
                || self.public_caches().any(|cache| self.has(cache, hash));
        }
        decide_audience(inputs)
    }

    /// Gathers all inputs for a path, for a caller that adds to them or filters them before it decides.
    pub(crate) fn inputs(&self, info: &PathInfo) -> AudienceInputs {
        let mut inputs = self.hash_only_inputs(info.path.hash());
        inputs.signed_by = self.caches_with_key(|key| self.has_signed(key, info));
        self.add_publication(&mut inputs, info);
        inputs
    }

    /// Sets `is_published`, unless the other inputs make the path public anyway.
    pub(crate) fn add_publication(&self, inputs: &mut AudienceInputs, info: &PathInfo) {
        if needs_publication(inputs) {
            inputs.is_published = self.is_published(info);
        }
    }

    /// Whether a key like that of cache.nixos.org has signed the path, or a public cache has it with these contents. A
    /// `nar_size` of 0 means that Nix has garbage-collected the path, so its contents are unknown and any count.
    pub(crate) fn is_published(&self, info: &PathInfo) -> bool {
        let mut caches = self.public_caches();
        if info.nar_size == 0 {
            return caches.any(|cache| self.has(cache, info.path.hash()));
        }
        let mut public_keys = self.privacy.public_keys.keys().iter();
        public_keys.any(|key| self.has_signed(key, info))
            || caches.any(|cache| self.has_version(cache, info))
    }

    /// Whether `key` has signed the path, for the store directory of any cache.
    pub(crate) fn has_signed(&self, key: &PublicKey, info: &PathInfo) -> bool {
        let default_dir = StoreDir::default();
        let others = self
            .caches
            .values()
            .map(|cache| &cache.settings.store_dir)
            .filter(|dir| **dir != default_dir);
        let mut signatures = info.signatures.iter();
        signatures.any(|signature| {
            signature.key_name() == key.name()
                && others
                    .clone()
                    .chain([&default_dir])
                    .any(|dir| key.verify(info.fingerprint(dir).as_ref(), signature))
        })
    }

    /// Gathers the inputs that need only the hash: the private caches that have had the path. Signatures and
    /// publication are left out.
    pub(crate) fn hash_only_inputs(&self, hash: &StorePathHash) -> AudienceInputs {
        let Publisher { store, caches, .. } = &self.privacy.publisher;
        let mut inputs = AudienceInputs {
            unknown_cause: self.unknown_cause,
            ..AudienceInputs::default()
        };
        let mut private_caches = caches.private_history.caches_with_path(short_hash(hash));
        for cache in self.caches.values().filter(|cache| !cache.settings.public) {
            match store.listed_path(&cache.name, hash) {
                Ok(Some(_)) => private_caches.extend(cache.as_private()),
                Ok(None) => {}
                Err(_) => inputs.unknown_cause = Some(UnknownAudienceCause::StoreUnreadable),
            }
        }
        for cache in &self.logged {
            if let Some(view) = &self.view
                && cache
                    .id
                    .is_some_and(|id| view.directory().has_ever_had(id, *hash))
            {
                private_caches.push(cache.clone());
            }
        }
        private_caches.sort();
        private_caches.dedup();
        for cache in private_caches {
            self.add_private_cache(&mut inputs, hash, cache);
        }
        inputs
    }

    /// Notes that `cache` has had the path. Only the caches in `stored_in` make the path private. A tenant's cache that
    /// this machine does not use goes to `in_tenant_caches` instead, unless this machine has pushed the path.
    pub(crate) fn add_private_cache(
        &self,
        inputs: &mut AudienceInputs,
        hash: &StorePathHash,
        cache: PrivateCacheId,
    ) {
        let history = &self.privacy.publisher.caches.private_history;
        if self.unused_caches.contains(&cache) && !history.is_own_path(hash) {
            inputs.in_tenant_caches.push(cache);
        } else {
            inputs.stored_in.push(cache);
        }
    }

    pub(crate) fn current_and_ended_keys(&self, cache: &Cache) -> Vec<PublicKey> {
        self.privacy.publisher.caches.current_and_ended_keys(cache)
    }

    pub(crate) fn public_keys(&self) -> &TrustedKeys {
        &self.privacy.public_keys
    }

    /// Whether a private cache has the path now, apart from the tenants' caches that `add_private_cache` sets aside.
    pub(crate) fn is_in_private_cache(&self, hash: &StorePathHash) -> bool {
        self.is_in_any(&self.hash_only_inputs(hash).stored_in, hash)
    }

    /// Whether one of these caches is still private, and has the path now.
    pub(crate) fn is_in_any(&self, among: &[PrivateCacheId], hash: &StorePathHash) -> bool {
        self.caches.values().any(|cache| {
            !cache.settings.public
                && among.iter().any(|private| cache.is_or_was(private))
                && self.has(cache, hash)
        })
    }

    /// Whether a private cache has ever had the path with this [`short_hash`].
    pub(crate) fn was_private(&self, path: u64) -> bool {
        let history = &self.privacy.publisher.caches.private_history;
        !history.caches_with_path(path).is_empty()
    }

    fn caches_with_key(&self, is_match: impl Fn(&PublicKey) -> bool) -> Vec<PrivateCacheId> {
        self.keys
            .iter()
            .filter(|(_, key)| is_match(key))
            .map(|(cache, _)| cache.clone())
            .collect()
    }

    /// Returns the caches whose paths count as published.
    fn public_caches(&self) -> impl Iterator<Item = &Arc<Cache>> {
        self.caches
            .values()
            .filter(|cache| cache.settings.public && !cache.settings.tenant)
    }

    /// Whether the cache has the path with these contents now, on any member.
    fn has_version(&self, cache: &Cache, info: &PathInfo) -> bool {
        let contents = self.privacy.publisher.contents(cache);
        contents.has_version(info).unwrap_or(false)
    }

    /// Whether the cache has the path now, on any member.
    fn has(&self, cache: &Cache, hash: &StorePathHash) -> bool {
        let contents = self.privacy.publisher.contents(cache);
        contents.has(hash).unwrap_or(false)
    }
}

/// Whether a path is public only if it is published. Checking for publication is expensive, and rarely needed.
fn needs_publication(inputs: &AudienceInputs) -> bool {
    decide_audience(inputs.clone()) != Audience::Everybody
}
