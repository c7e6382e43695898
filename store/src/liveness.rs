//! Decides which paths of a cache may be removed, and in which order: by eviction near the size cap, or by expiry once
//! they are unused for a retention period. It does no I/O.
//!
//! - A path is kept while it is in the closure of a pin.
//! - Access times propagate from referrer to reference: a library is as recent as the most recent program that needs
//!   it. Eviction therefore never removes the references of a remaining path. Neither does expiry ([`PathUseGraph`]),
//!   unless configured to ([`ExpiryProtectionScope`]).

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::store_path::StorePathHash;
use crate::topological::references_first;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EvictionCandidate {
    /// The path's references; may include itself.
    pub references: Vec<StorePathHash>,
    /// When it was last published or served.
    pub last_use: LastUse,
}

/// A time of use, ordered earliest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LastUse {
    /// In seconds since 1970.
    pub at: u64,
    /// The store-wide number of the write that published the path. It breaks ties within a second by publish order;
    /// otherwise a path could be evicted before its publisher has read it.
    pub seq: u64,
}

/// All paths of one cache.
pub type EvictionCandidates = BTreeMap<StorePathHash, EvictionCandidate>;

/// The paths that `roots` reach through references, the roots included.
///
/// Unknown paths are skipped: a cache need not contain all that its paths refer to.
pub fn closure(
    candidates: &EvictionCandidates,
    roots: impl IntoIterator<Item = StorePathHash>,
) -> BTreeSet<StorePathHash> {
    let mut reached = BTreeSet::new();
    let mut todo: Vec<StorePathHash> = roots.into_iter().collect();
    while let Some(hash) = todo.pop() {
        if let Some(candidate) = candidates.get(&hash)
            && reached.insert(hash)
        {
            todo.extend(&candidate.references);
        }
    }
    reached
}

/// Every path that is not in the closure of `pinned`, least recently used first, referrers before their references.
///
/// Each path comes with its effective last use, which includes uses of its referrers. On a tie the
/// referrer comes first. In a cycle, which Nix never creates, the order is arbitrary but stable.
pub fn eviction_order(
    candidates: &EvictionCandidates,
    pinned: impl IntoIterator<Item = StorePathHash>,
) -> Vec<(StorePathHash, LastUse)> {
    let kept = closure(candidates, pinned);
    let mut order = references_first(candidates.keys().copied(), |hash| {
        let references = candidates[&hash].references.iter().rev().copied();
        references.filter(|reference| candidates.contains_key(reference))
    });
    // With referrers first, one pass carries each last use down to all transitive references.
    order.reverse();
    let mut last_uses: BTreeMap<StorePathHash, LastUse> = candidates
        .iter()
        .map(|(hash, candidate)| (*hash, candidate.last_use))
        .collect();
    for hash in &order {
        let own = last_uses[hash];
        for reference in &candidates[hash].references {
            if let Some(last_use) = last_uses.get_mut(reference) {
                *last_use = own.max(*last_use);
            }
        }
    }
    let mut evictable: Vec<(StorePathHash, LastUse)> = order
        .into_iter()
        .filter(|hash| !kept.contains(hash))
        .map(|hash| (hash, last_uses[&hash]))
        .collect();
    // A stable sort keeps ties in topological order.
    evictable.sort_by_key(|(_, last_use)| *last_use);
    evictable
}

/// The paths that a use protects from expiry. A pin always protects the whole closure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpiryProtectionScope {
    /// The path and its transitive references.
    Closure,
    /// The path alone.
    Path,
}

/// Last-use times and references of one cache's paths. Takes about 60 bytes per path and 8 per reference.
#[derive(Clone, Debug, Default)]
pub struct PathUseGraph {
    numbers: HashMap<StorePathHash, u32>,
    /// Indexed by number. `None` for a path that was referenced but not inserted.
    used_at: Vec<Option<u64>>,
    /// From referrer to reference, by number.
    references: Vec<(u32, u32)>,
}

impl PathUseGraph {
    /// Adds a path last used at `used_at`, in seconds since 1970. Inserting a path again keeps the latest use and
    /// merges the references.
    pub fn insert(
        &mut self,
        path: StorePathHash,
        used_at: u64,
        references: impl IntoIterator<Item = StorePathHash>,
    ) {
        let path = self.intern(path);
        let known = &mut self.used_at[path as usize];
        *known = (*known).max(Some(used_at));
        for reference in references {
            let reference = self.intern(reference);
            self.references.push((path, reference));
        }
    }

    fn intern(&mut self, path: StorePathHash) -> u32 {
        let next = u32::try_from(self.used_at.len()).expect("fewer than 2^32 paths fit in memory");
        *self.numbers.entry(path).or_insert_with(|| {
            self.used_at.push(None);
            next
        })
    }

    /// The paths last used before `time`, ascending. Excludes pinned closures and, depending on `scope`, the closures
    /// of paths used since.
    pub fn unused_since(
        mut self,
        time: u64,
        scope: ExpiryProtectionScope,
        pinned: impl IntoIterator<Item = StorePathHash>,
    ) -> UnusedPaths {
        self.propagate(scope, pinned);
        let mut unused = UnusedPaths::default();
        for (hash, path) in self.numbers {
            match self.used_at[path as usize] {
                None | Some(PINNED_TIME) => {}
                Some(used_at) if used_at < time => unused.paths.push(hash),
                Some(used_at) => unused.later.push(used_at),
            }
        }
        unused.paths.sort_unstable();
        unused
    }

    /// The number of referrers and the last uses of each inserted path, in no order.
    pub fn summaries(
        mut self,
        scope: ExpiryProtectionScope,
        pinned: impl IntoIterator<Item = StorePathHash>,
    ) -> impl Iterator<Item = (StorePathHash, PathUsageStats)> {
        let own_uses = self.used_at.clone();
        self.propagate(scope, pinned);
        let mut referrers = vec![0; own_uses.len()];
        for (_, to) in self.references.iter().filter(|(from, to)| from != to) {
            referrers[*to as usize] += 1;
        }
        self.numbers.into_iter().filter_map(move |(hash, path)| {
            let summary = PathUsageStats {
                referrers: referrers[path as usize],
                used_at: own_uses[path as usize]?,
                protected_at: self.used_at[path as usize].filter(|time| *time != PINNED_TIME),
            };
            Some((hash, summary))
        })
    }

    /// Gives each path the latest time among the pins and uses that protect it.
    fn propagate(
        &mut self,
        scope: ExpiryProtectionScope,
        pinned: impl IntoIterator<Item = StorePathHash>,
    ) {
        self.references.sort_unstable();
        self.references.dedup();
        let pinned = pinned
            .into_iter()
            .filter_map(|path| self.numbers.get(&path));
        let mut roots: Vec<(u64, u32)> = pinned.map(|path| (PINNED_TIME, *path)).collect();
        if scope == ExpiryProtectionScope::Closure {
            let used = (0..).zip(&self.used_at);
            roots.extend(used.filter_map(|(path, used_at)| Some(((*used_at)?, path))));
        }
        // The latest root is on top of the stack, so the first visit to a path decides.
        roots.sort_unstable();
        let mut is_visited = vec![false; self.used_at.len()];
        while let Some((time, path)) = roots.pop() {
            if std::mem::replace(&mut is_visited[path as usize], true) {
                continue;
            }
            if let Some(used_at) = &mut self.used_at[path as usize] {
                *used_at = time;
            }
            let from = self.references.partition_point(|(from, _)| *from < path);
            let rest = self.references[from..].iter();
            let own = rest.take_while(|(from, _)| *from == path);
            roots.extend(own.map(|(_, to)| (time, *to)));
        }
    }
}

/// One path's result in [`PathUseGraph::summaries`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PathUsageStats {
    /// The number of other paths that refer to it.
    pub referrers: u64,
    /// Its own last use.
    pub used_at: u64,
    /// The last use that protects it from expiry. `None` if a pin keeps it.
    pub protected_at: Option<u64>,
}

/// The result of [`PathUseGraph::unused_since`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnusedPaths {
    /// The unused paths, ascending.
    pub paths: Vec<StorePathHash>,
    /// For each other unpinned path, the last use that protects it, in no order. It tells when that path will expire.
    pub later: Vec<u64>,
}

/// The time of use of a pinned path.
const PINNED_TIME: u64 = u64::MAX;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn hash(index: u8) -> StorePathHash {
        StorePathHash::from_bytes([index; 20])
    }

    fn at(at: u64) -> LastUse {
        LastUse { at, seq: 0 }
    }

    fn graph(rows: &[(u8, &[u8], u64)]) -> EvictionCandidates {
        rows.iter()
            .map(|(index, references, accessed_at)| {
                let references = references.iter().copied().map(hash).collect();
                (
                    hash(*index),
                    EvictionCandidate {
                        references,
                        last_use: at(*accessed_at),
                    },
                )
            })
            .collect()
    }

    fn order(candidates: &EvictionCandidates, pinned: &[u8]) -> Vec<(u8, u64)> {
        eviction_order(candidates, pinned.iter().copied().map(hash))
            .into_iter()
            .map(|(hash, last_use)| (hash.as_bytes()[0], last_use.at))
            .collect()
    }

    #[test]
    fn the_least_recently_used_goes_first() {
        let candidates = graph(&[(1, &[], 30), (2, &[], 10), (3, &[], 20)]);
        assert_eq!(order(&candidates, &[]), [(2, 10), (3, 20), (1, 30)]);
    }

    #[test]
    fn a_reference_is_as_fresh_as_its_freshest_referrer() {
        let candidates = graph(&[
            (1, &[9], 50),
            (2, &[9, 2], 10),
            (3, &[], 20),
            (9, &[8], 1),
            (8, &[], 1),
        ]);
        assert_eq!(
            order(&candidates, &[]),
            [(2, 10), (3, 20), (1, 50), (9, 50), (8, 50)]
        );
    }

    fn unused(rows: &[(u8, &[u8], u64)], pinned: &[u8]) -> Vec<u8> {
        unused_beyond(ExpiryProtectionScope::Closure, rows, pinned)
    }

    fn unused_beyond(
        scope: ExpiryProtectionScope,
        rows: &[(u8, &[u8], u64)],
        pinned: &[u8],
    ) -> Vec<u8> {
        let mut uses = PathUseGraph::default();
        for (path, references, used_at) in rows {
            uses.insert(hash(*path), *used_at, references.iter().copied().map(hash));
        }
        let unused = uses.unused_since(100, scope, pinned.iter().copied().map(hash));
        unused.paths.iter().map(|hash| hash.as_bytes()[0]).collect()
    }

    #[test]
    fn a_library_expires_with_its_last_referrer_and_a_pinned_path_never() {
        let mut uses = PathUseGraph::default();
        uses.insert(hash(1), 300, [hash(3)]);
        uses.insert(hash(2), 200, [hash(3)]);
        uses.insert(hash(3), 10, [hash(9)]);
        uses.insert(hash(4), 150, []);
        let mut later = uses
            .unused_since(100, ExpiryProtectionScope::Closure, [hash(4)])
            .later;
        later.sort_unstable();
        assert_eq!(later, [200, 300, 300]);
    }

    #[test]
    fn unused_paths_expire_with_their_unshared_references() {
        let rows: [(u8, &[u8], u64); 6] = [
            (1, &[2, 9], 50),
            (2, &[3], 99),
            (3, &[3], 10),
            (4, &[5, 7], 100),
            (5, &[6], 1),
            (6, &[], 1),
        ];
        assert_eq!(unused(&rows, &[]), [1, 2, 3]);
        assert_eq!(unused(&rows, &[2]), [1], "a pin keeps its closure");
        assert_eq!(unused(&rows, &[77]), [1, 2, 3], "a pin of nothing");
        let used_again = [&rows[..], &[(1, &[], 200)]].concat();
        assert_eq!(unused(&used_again, &[]), [] as [u8; 0]);
        let used_earlier = [&rows[..], &[(4, &[], 3)]].concat();
        assert_eq!(
            unused(&used_earlier, &[]),
            [1, 2, 3],
            "the latest use counts"
        );
    }

    #[test]
    fn protection_scope_limits_uses_but_not_pins() {
        let rows: [(u8, &[u8], u64); 4] =
            [(1, &[2], 100), (2, &[3], 99), (3, &[], 100), (4, &[2], 1)];
        let unused = |pinned: &[u8]| unused_beyond(ExpiryProtectionScope::Path, &rows, pinned);
        assert_eq!(unused(&[]), [2, 4]);
        assert_eq!(unused(&[4]), [] as [u8; 0]);
    }

    #[test]
    fn ties_are_evicted_in_publish_order() {
        // Path 4 refers to path 1, so path 1 is evicted later.
        let rows = [
            ([1, 2, 3, 4], [2, 3, 4, 1]),
            ([4, 3, 2, 1], [4, 3, 2, 1]),
            ([2, 4, 1, 3], [3, 4, 1, 2]),
        ];
        for (numbers, expected) in rows {
            let mut candidates = graph(&[(1, &[], 7), (2, &[], 7), (3, &[], 7), (4, &[1], 7)]);
            for (candidate, seq) in candidates.values_mut().zip(numbers) {
                candidate.last_use.seq = seq;
            }
            let order = order(&candidates, &[]);
            assert_eq!(order, expected.map(|index| (index, 7)), "{numbers:?}");
        }
    }

    #[test]
    fn a_pin_keeps_its_closure() {
        let candidates = graph(&[(1, &[2, 77], 1), (2, &[3], 1), (3, &[], 1), (4, &[3], 9)]);
        assert_eq!(order(&candidates, &[1, 66]), [(4, 9)]);
    }

    #[test]
    fn cycles_end() {
        let candidates = graph(&[(1, &[2], 1), (2, &[1], 5)]);
        assert_eq!(order(&candidates, &[]).len(), 2);
        assert!(order(&candidates, &[2]).is_empty());
    }

    proptest! {
        /// However many paths are evicted, no remaining path loses a reference.
        #[test]
        fn no_prefix_of_the_order_breaks_a_closure(
            edges in proptest::collection::vec((0u8..20, 0u8..20), 0..60),
            times in proptest::collection::vec(0u64..5, 20),
            numbers in proptest::collection::vec(0u64..5, 20),
            pinned in proptest::collection::vec(0u8..20, 0..3),
        ) {
            let mut candidates = graph(&[]);
            for (index, time) in times.iter().enumerate() {
                let references = edges
                    .iter()
                    .filter(|(from, to)| usize::from(*from) == index && to > from)
                    .map(|(_, to)| hash(*to))
                    .collect();
                let last_use = LastUse { at: *time, seq: numbers[index] };
                candidates.insert(hash(index as u8), EvictionCandidate { references, last_use });
            }
            let mut left = candidates.clone();
            for (gone, _) in eviction_order(&candidates, pinned.iter().copied().map(hash)) {
                left.remove(&gone);
                for candidate in left.values() {
                    prop_assert!(candidate.references.iter().all(|to| left.contains_key(to)));
                }
            }
        }
    }
}
