//! The offered paths at one moment, in about 40 bytes each.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use attic_store::frame::check;
use attic_store::{StorePath, StorePathHash};

use crate::nix_store::catalog::{Catalog, Visited};
use crate::nix_store::filter::{PathSet, key};
use crate::nix_store::rules::{Rules, Scope};

#[derive(Default)]
pub(crate) struct Inventory {
    /// Each set with the keys from which its filter was built.
    sets: BTreeMap<Scope, (PathSet, Arc<[u64]>)>,
    /// Sorted by [`family`], and in each family from old to new.
    paths: Vec<(u64, StorePathHash)>,
}

impl Inventory {
    /// Reads the store again. A filter stays while few of its paths have changed.
    pub(super) fn renewed(&self, catalog: &Catalog, rules: &Rules) -> io::Result<Inventory> {
        let mut keys = BTreeMap::<Scope, Vec<u64>>::new();
        let mut paths = Vec::new();
        each_offered(catalog, rules, |path, scopes| {
            for scope in scopes {
                keys.entry(*scope).or_default().push(key(path.hash()));
            }
            paths.push((family(path.name()), *path.hash()));
        })?;
        paths.sort_by_key(|(family, _)| *family);
        let sets = keys.into_iter().filter_map(|(scope, mut keys)| {
            keys.sort_unstable();
            keys.dedup();
            let old = self.sets.get(&scope);
            let amended =
                old.and_then(|(set, base)| Some((set.amended(base, &keys)?, Arc::clone(base))));
            let set = amended.or_else(|| Some((PathSet::new(&keys)?, keys.into())))?;
            Some((scope, set))
        });
        let sets = sets.collect();
        Ok(Inventory { sets, paths })
    }

    pub(crate) fn sets(&self) -> impl Iterator<Item = (Scope, &PathSet)> {
        self.sets.iter().map(|(scope, (set, _))| (*scope, set))
    }

    pub(super) fn len(&self) -> usize {
        self.paths.len()
    }

    /// The path that most likely has chunks of `path`: itself, or the newest other build of it.
    pub(super) fn closest_to(&self, path: &StorePath) -> Option<StorePathHash> {
        let wanted = family(path.name());
        let from = &self.paths[self.paths.partition_point(|(family, _)| *family < wanted)..];
        let builds = from.iter().take_while(|(family, _)| *family == wanted);
        builds
            .map(|(_, hash)| *hash)
            .max_by_key(|hash| hash == path.hash())
    }
}

/// Visits each path that `rules` offer, at least once.
pub(super) fn each_offered(
    catalog: &Catalog,
    rules: &Rules,
    mut visit: impl FnMut(StorePath, &BTreeSet<Scope>),
) -> io::Result<()> {
    catalog.each(&mut |entry| {
        let Some((path, scopes)) = rules.apply(entry) else {
            return Visited::Revisit;
        };
        visit(path, &scopes);
        // Another signature may offer a path to more members.
        if scopes.contains(&Scope::AllMembers) {
            Visited::Final
        } else {
            Visited::Revisit
        }
    })
}

/// Equal for all versions of one output of a package, as `gcc-13.2-lib` and `gcc-14.1-lib`.
fn family(name: &str) -> u64 {
    let words = name
        .split('-')
        .filter(|word| !word.starts_with(|first: char| first.is_ascii_digit()));
    check(words.collect::<String>().as_bytes())
}
