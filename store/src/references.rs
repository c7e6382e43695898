//! Pure queries on a cache's reference graph.

use std::collections::{BTreeMap, BTreeSet};

use crate::narinfo::PathInfo;
use crate::store_path::StorePathHash;

/// The reference graph of a cache.
#[derive(Clone, Debug, Default)]
pub struct References {
    of: BTreeMap<StorePathHash, Box<[StorePathHash]>>,
}

impl References {
    /// Adds a path.
    pub fn insert(&mut self, info: &PathInfo) {
        let own = info.path.hash();
        let hashes = info.references.iter().map(|path| *path.hash());
        let others = hashes.filter(|hash| hash != own);
        self.of.insert(*own, others.collect());
    }

    /// Whether the path is in the cache.
    pub fn contains(&self, path: &StorePathHash) -> bool {
        self.of.contains_key(path)
    }

    /// The closure of `roots`, limited to paths in the cache.
    pub fn closure(&self, roots: &BTreeSet<StorePathHash>) -> BTreeSet<StorePathHash> {
        let mut open: Vec<_> = roots.iter().collect();
        let mut closure = BTreeSet::new();
        while let Some(path) = open.pop() {
            if let Some(references) = self.of.get(path)
                && closure.insert(*path)
            {
                open.extend(references);
            }
        }
        closure
    }

    /// The closure of `roots`, minus the paths that other paths still need.
    ///
    /// The roots are included even if other paths need them.
    pub fn removable(&self, roots: &BTreeSet<StorePathHash>) -> BTreeSet<StorePathHash> {
        let mut closure = self.closure(roots);
        let others = self.of.keys().filter(|path| !closure.contains(path));
        let needed = self.closure(&others.copied().collect());
        closure.retain(|path| roots.contains(path) || !needed.contains(path));
        closure
    }
}

#[cfg(test)]
mod tests {
    use crate::hash::NarHash;
    use crate::store_path::StorePath;

    use super::*;

    fn hash(number: u8) -> StorePathHash {
        StorePathHash::from_bytes([number; 20])
    }

    fn references(rows: &[(u8, &[u8])]) -> References {
        let path = |number| StorePath::new(hash(number), "x").unwrap();
        let mut references = References::default();
        for (number, others) in rows {
            references.insert(&PathInfo {
                path: path(*number),
                nar_hash: NarHash::from_bytes([0; 32]),
                nar_size: 1,
                references: others.iter().copied().map(path).collect(),
                deriver: None,
                ca: None,
                signatures: Vec::new(),
                other_lines: Default::default(),
            });
        }
        references
    }

    fn set(numbers: &[u8]) -> BTreeSet<StorePathHash> {
        numbers.iter().copied().map(hash).collect()
    }

    /// 1 → 2 → 3 → 2, 4 → 3; 9 is not in the cache.
    const GRAPH: &[(u8, &[u8])] = &[(1, &[1, 2, 9]), (2, &[3]), (3, &[2]), (4, &[3]), (5, &[])];

    #[test]
    fn closures_end_at_the_edge_of_the_cache() {
        let check = |roots: &[u8], wanted: &[u8]| {
            let closure = references(GRAPH).closure(&set(roots));
            assert_eq!(closure, set(wanted), "{roots:?}");
        };
        check(&[], &[]);
        check(&[1], &[1, 2, 3]);
        check(&[4, 5, 9], &[2, 3, 4, 5]);
    }

    /// Removing a closure leaves no other closure with a hole.
    #[test]
    fn shared_references_are_not_removable() {
        let check = |roots: &[u8], wanted: &[u8]| {
            let removable = references(GRAPH).removable(&set(roots));
            assert_eq!(removable, set(wanted), "{roots:?}");
        };
        check(&[1], &[1]);
        check(&[1, 4], &[1, 2, 3, 4]);
        check(&[2], &[2]);
        check(&[5], &[5]);
    }
}
