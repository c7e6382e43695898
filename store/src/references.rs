//! Finds the store paths of a cache that refer to a given one. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::narinfo::PathInfo;
use crate::store_path::StorePathHash;

/// Finds the referrers of a path, without reading every path.
///
/// It keeps only the first four bytes of each reference's hash and never removes anything, so it returns candidates,
/// which the caller must check. A search through a million paths takes a few milliseconds.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReferrerIndex<K> {
    /// Each referrer with the number of its entries in `references`, where they follow each other in the same order.
    referrers: Vec<(K, u32)>,
    references: Vec<[u8; 4]>,
}

impl<K> Default for ReferrerIndex<K> {
    fn default() -> ReferrerIndex<K> {
        ReferrerIndex {
            referrers: Vec::new(),
            references: Vec::new(),
        }
    }
}

impl<K> ReferrerIndex<K> {
    /// Adds a path. `referrer` is the key by which searches return it.
    pub fn add(&mut self, referrer: K, info: &PathInfo) {
        let before = self.references.len();
        let others = info.references.iter().filter(|path| **path != info.path);
        self.references
            .extend(others.map(|path| prefix(path.hash())));
        if let count @ 1.. = self.references.len() - before {
            self.referrers.push((referrer, count as u32));
        }
    }

    /// The number of paths with references that were ever added.
    pub fn added_count(&self) -> u64 {
        self.referrers.len() as u64
    }

    /// The referrers of `paths`, and perhaps a few other paths, in the order in which they were added.
    pub fn candidates(&self, paths: &BTreeSet<StorePathHash>) -> impl Iterator<Item = &K> {
        let searched = HashPrefixSet::from_paths(paths);
        self.entries()
            .filter(move |(_, references)| searched.has_any(references))
            .map(|(referrer, _)| referrer)
    }

    /// Removes from `paths` those that have a referrer. `look_up` reads a candidate, or returns `None` to ignore it.
    pub fn retain_unreferenced<E>(
        &self,
        paths: &mut BTreeSet<StorePathHash>,
        mut look_up: impl FnMut(&K) -> Result<Option<PathInfo>, E>,
    ) -> Result<(), E> {
        // A path leaves the search once a referrer is confirmed, so that its other referrers need no lookup.
        let mut open = HashPrefixSet::from_paths(paths);
        for (referrer, references) in self.entries() {
            if open.has_any(references)
                && let Some(info) = look_up(referrer)?
            {
                let referenced = info.references.iter().map(|path| path.hash());
                for hash in referenced.filter(|hash| paths.remove(hash)) {
                    open.remove(hash);
                }
            }
        }
        Ok(())
    }

    fn entries(&self) -> impl Iterator<Item = (&K, &[[u8; 4]])> {
        let mut rest = &self.references[..];
        self.referrers.iter().map(move |(referrer, count)| {
            let references = rest.split_off(..*count as usize).unwrap_or_default();
            (referrer, references)
        })
    }
}

/// The hash prefixes of the paths that are searched for. They are counted, because two paths may share one.
struct HashPrefixSet {
    counts: BTreeMap<[u8; 4], u32>,
    /// A bitmap by the first two bytes, which saves most references the lookup in `counts`.
    filter: Vec<bool>,
}

impl HashPrefixSet {
    fn from_paths(paths: &BTreeSet<StorePathHash>) -> Self {
        let mut counts = BTreeMap::new();
        let mut filter = vec![false; 1 << 16];
        for prefix in paths.iter().map(prefix) {
            *counts.entry(prefix).or_default() += 1;
            filter[filter_index(prefix)] = true;
        }
        Self { counts, filter }
    }

    fn has_any(&self, prefixes: &[[u8; 4]]) -> bool {
        prefixes
            .iter()
            .any(|prefix| self.filter[filter_index(*prefix)] && self.counts.get(prefix) > Some(&0))
    }

    fn remove(&mut self, path: &StorePathHash) {
        self.counts
            .entry(prefix(path))
            .and_modify(|count| *count -= 1);
    }
}

fn filter_index([a, b, ..]: [u8; 4]) -> usize {
    usize::from(u16::from_le_bytes([a, b]))
}

fn prefix(hash: &StorePathHash) -> [u8; 4] {
    let [a, b, c, d, ..] = *hash.as_bytes();
    [a, b, c, d]
}

#[cfg(test)]
mod tests {

    use crate::hash::NarHash;
    use crate::store_path::StorePath;

    use super::*;

    fn hash(number: u8) -> StorePathHash {
        StorePathHash::from_bytes([number; 20])
    }

    fn info(&(number, others): &(u8, &[u8])) -> PathInfo {
        let path = |number| StorePath::new(hash(number), "x").unwrap();
        PathInfo {
            references: others.iter().copied().map(path).collect(),
            ..PathInfo::new(path(number), NarHash::from_bytes([0; 32]), 1)
        }
    }

    fn index(rows: &[(u8, &[u8])]) -> ReferrerIndex<PathInfo> {
        let mut index = ReferrerIndex::default();
        for row in rows {
            index.add(info(row), &info(row));
        }
        index
    }

    #[test]
    fn of_many_referrers_only_one_is_looked_up() {
        let rows: Vec<_> = (1..200).map(|number| (number, &[0][..])).collect();
        let mut paths = set(&[0, 1]);
        let mut looked_up = 0;
        let Ok(()) = index(&rows).retain_unreferenced(&mut paths, |info| {
            looked_up += 1;
            Ok::<_, !>(Some(info.clone()))
        });
        assert_eq!((paths, looked_up), (set(&[1]), 1));
    }

    fn set(numbers: &[u8]) -> BTreeSet<StorePathHash> {
        numbers.iter().copied().map(hash).collect()
    }
}
