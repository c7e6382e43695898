//! A diagnosis for a machine that offers its own builds to other members, straight from its Nix store. It finds the
//! paths that those builds refer to, but that are neither offered nor in the cache that signs the builds. A member that
//! fetches such a build has to get them elsewhere. Blocks on the disk.

use std::collections::{BTreeMap, VecDeque};
use std::io;

use attic_store::{Store, StorePath};

use crate::api::diagnosis::PathOfferStatus;
use crate::api::sharing::UnofferedReference;
use crate::caches::CacheRegistry;
use crate::nix_store::LocalNixStore;
use crate::nix_store::catalog::EntryCacheability;

impl LocalNixStore {
    /// The references of the newest builds that are neither offered nor in the cache.
    pub(crate) fn missing_references(
        &self,
        caches: &CacheRegistry,
        store: &Store,
    ) -> io::Result<Vec<UnofferedReference>> {
        let rules = self.rules(caches);
        let Some(cache) = caches.find(self.config.local_builds_cache.as_str()) else {
            return Ok(Vec::new());
        };
        if !self.is_shared() || rules.local_builds.is_none() {
            return Ok(Vec::new());
        }
        let privacy = self.privacy.now();
        // The database lists paths from old to new, so the last ones are kept. `Revisit` means that none is cached.
        let mut newest = VecDeque::new();
        self.catalog.each(&mut |entry| {
            let offered = rules.apply(entry, |hash, signers| {
                privacy.audience_by_key_names(hash, signers, || self.catalog.info(hash))
            });
            if let Some((path, _)) = offered
                && entry.built_here
            {
                newest.push_back(path);
            }
            newest.drain(..newest.len().saturating_sub(BUILDS_MAX));
            EntryCacheability::Revisit
        })?;
        // This maps each reference of a build that is really offered to one such build, for the report.
        let mut referrers = BTreeMap::<StorePath, StorePath>::new();
        for build in newest {
            let details = self.catalog.find(build.hash())?;
            let info =
                details.and_then(|details| self.offered_info(&rules, &privacy, &cache, &details));
            let references = info.into_iter().flat_map(|info| info.references);
            referrers.extend(references.map(|reference| (reference, build.clone())));
        }
        let missing = referrers.into_iter().filter_map(|(reference, build)| {
            let is_cached = matches!(store.path(&cache.name, reference.hash()), Ok(Some(_)));
            match self.explain_offer(caches, &cache, reference.hash()) {
                PathOfferStatus::Offered(_) => None,
                offer => (!is_cached).then_some(UnofferedReference {
                    build,
                    reference,
                    offer,
                }),
            }
        });
        Ok(missing.collect())
    }
}

/// Only this many builds are examined, because each of their references takes a query.
const BUILDS_MAX: usize = 200;
