//! The *inventory* is a snapshot of the paths that this machine's Nix store offers, in about 40 bytes a path. It has a
//! filter for each scope, which the scope's members download. It also finds a path's family, which can supply the bases
//! of deltas.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use attic_store::{StorePath, StorePathHash};

use crate::caches::audience::Audience;
use crate::caches::privacy::PrivacySnapshot;
use crate::caches::private_history::short_hash;
use crate::nix_store::catalog::{EntryCacheability, ValidPathCatalog};
use crate::nix_store::entry::CatalogEntry;
use crate::nix_store::filter::ApproximatePathSet;
use crate::nix_store::rules::{OfferRules, OfferScope};

#[derive(Default)]
pub(crate) struct OfferInventory {
    /// For each scope, its set of paths and the keys from which its filter was built.
    sets: BTreeMap<OfferScope, (ApproximatePathSet, Arc<[u64]>)>,
    /// All offered paths, sorted by [`StorePath::family`]. Each family keeps the order of Nix's database: old to new.
    paths: Vec<(u64, StorePathHash)>,
    /// The paths offered only as this machine's builds. A request for one fails unless an automatic push would send it.
    pub(super) local_builds: BTreeSet<StorePathHash>,
}

impl OfferInventory {
    /// Builds a new inventory from the store. If few paths have changed, the old filter is reused with lists of the
    /// added and removed keys, which saves members a download. If one of its paths has become private, a new filter is
    /// built instead, because the list of removed keys would show part of that path's hash to the scope's members.
    pub(super) fn rebuilt(
        &self,
        catalog: &ValidPathCatalog,
        rules: &OfferRules,
        privacy: &PrivacySnapshot,
    ) -> io::Result<Self> {
        let mut keys = BTreeMap::<OfferScope, Vec<u64>>::new();
        let mut paths = Vec::new();
        let mut local_builds = BTreeSet::new();
        let mut non_public_keys = BTreeSet::new();
        let audience_of = |hash: &StorePathHash, key_names: &[&str]| {
            let audience = privacy.audience_by_key_names(hash, key_names, || catalog.info(hash));
            if audience != Audience::Everybody {
                non_public_keys.insert(short_hash(hash));
            }
            audience
        };
        visit_offered(catalog, rules, audience_of, |path, entry, scopes| {
            // `rules.local_builds` is the scope that gets this machine's builds. It must be the path's only scope.
            if rules.is_local_build(entry) && scopes.iter().eq(&rules.local_builds) {
                local_builds.insert(*path.hash());
            }
            let key = short_hash(path.hash());
            for scope in scopes {
                keys.entry(*scope).or_default().push(key);
            }
            paths.push((path.family(), *path.hash()));
        })?;
        paths.sort_by_key(|(family, _)| *family);
        let sets = keys.into_iter().filter_map(|(scope, mut keys)| {
            keys.sort_unstable();
            keys.dedup();
            let has_become_private = |key: &u64| {
                keys.binary_search(key).is_err()
                    && (non_public_keys.contains(key) || privacy.was_private(*key))
            };
            let old = self.sets.get(&scope);
            let old = old.filter(|(_, old_keys)| !old_keys.iter().any(has_become_private));
            let amended = old
                .and_then(|(set, base)| Some((set.with_changes(base, &keys)?, Arc::clone(base))));
            let set = amended.or_else(|| Some((ApproximatePathSet::new(&keys)?, keys.into())))?;
            Some((scope, set))
        });
        let sets = sets.collect();
        Ok(Self {
            sets,
            paths,
            local_builds,
        })
    }

    pub(crate) fn may_have(&self, hash: &StorePathHash) -> bool {
        self.sets()
            .any(|(_, set)| set.may_contain(short_hash(hash)))
    }

    pub(crate) fn sets(&self) -> impl Iterator<Item = (OfferScope, &ApproximatePathSet)> {
        self.sets.iter().map(|(scope, (set, _))| (*scope, set))
    }

    pub(super) fn len(&self) -> usize {
        self.paths.len()
    }

    /// The offered versions of the package of `path`, from new to old.
    pub(super) fn family(&self, path: &StorePath) -> impl Iterator<Item = StorePathHash> {
        let target = path.family();
        let end = self.paths.partition_point(|(family, _)| *family <= target);
        let newest_first = self.paths[..end].iter().rev();
        let versions = newest_first.take_while(move |(family, _)| *family == target);
        versions.map(|(_, hash)| *hash)
    }
}

/// Visits each path that `rules` offer, at least once. `audience_of` says who may see a path, given its signers' names.
pub(super) fn visit_offered(
    catalog: &ValidPathCatalog,
    rules: &OfferRules,
    mut audience_of: impl FnMut(&StorePathHash, &[&str]) -> Audience,
    mut visit: impl FnMut(StorePath, &CatalogEntry, &BTreeSet<OfferScope>),
) -> io::Result<()> {
    catalog.each(&mut |entry| {
        let Some((path, scopes)) = rules.apply(entry, &mut audience_of) else {
            return EntryCacheability::Revisit;
        };
        visit(path, entry, &scopes);
        // `Final` lets the catalog cache the entry. Any other is read again, as a new signature may add scopes.
        if scopes.contains(&OfferScope::AllMembers) {
            EntryCacheability::Final
        } else {
            EntryCacheability::Revisit
        }
    })
}
