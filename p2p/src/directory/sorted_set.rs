//! A sorted set of small values with very little memory overhead, for the directory's indexes.

/// A sorted set in chunks of bounded length, each grown by a few values at a time.
///
/// Memory overhead is about 3 %, against 50 % for the standard B-tree. A lookup is two binary
/// searches, and an insertion moves half a chunk.
#[derive(Clone, Debug)]
pub(crate) struct SortedSet<T> {
    /// Non-empty chunks in ascending order, without overlap.
    chunks: Vec<Vec<T>>,
    len: usize,
}

impl<T> Default for SortedSet<T> {
    fn default() -> SortedSet<T> {
        SortedSet {
            chunks: Vec::new(),
            len: 0,
        }
    }
}

impl<T: Copy + Ord> SortedSet<T> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Adds `value`. Returns false if it was already there.
    pub(crate) fn insert(&mut self, value: T) -> bool {
        let at = self.chunk_of(&value);
        let Some(chunk) = self.chunks.get_mut(at) else {
            self.chunks.push(vec![value]);
            self.len = 1;
            return true;
        };
        let Err(position) = chunk.binary_search(&value) else {
            return false;
        };
        if chunk.len() == chunk.capacity() {
            chunk.reserve_exact(GROWTH);
        }
        chunk.insert(position, value);
        self.len += 1;
        if chunk.len() >= CHUNK_MAX {
            let mut upper = chunk.split_off(CHUNK_MAX / 2);
            upper.shrink_to_fit();
            chunk.shrink_to_fit();
            self.chunks.insert(at + 1, upper);
        }
        true
    }

    /// Removes `value`. Returns false if it was not there.
    pub(crate) fn remove(&mut self, value: &T) -> bool {
        let at = self.chunk_of(value);
        let Some(chunk) = self.chunks.get_mut(at) else {
            return false;
        };
        let Ok(position) = chunk.binary_search(value) else {
            return false;
        };
        chunk.remove(position);
        self.len -= 1;
        if chunk.is_empty() {
            self.chunks.remove(at);
        }
        true
    }

    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&T) -> bool) {
        for chunk in &mut self.chunks {
            let before = chunk.len();
            chunk.retain(&mut keep);
            if chunk.len() < before {
                chunk.shrink_to_fit();
            }
        }
        self.chunks.retain(|chunk| !chunk.is_empty());
        self.len = self.chunks.iter().map(Vec::len).sum();
    }

    /// All values from `start` on, ascending.
    pub(crate) fn range_from(&self, start: &T) -> impl Iterator<Item = &T> + use<'_, T> {
        let at = self.chunk_of(start);
        let (first, rest) = match self.chunks.get(at) {
            Some(chunk) => {
                let position = chunk.partition_point(|value| value < start);
                (&chunk[position..], &self.chunks[at + 1..])
            }
            None => (&[][..], &[][..]),
        };
        first.iter().chain(rest.iter().flatten())
    }

    /// The values whose `prefix` is `key`, ascending. `prefix` must return their leading fields.
    pub(crate) fn with_prefix<K: Ord>(
        &self,
        key: K,
        prefix: fn(&T) -> K,
    ) -> impl Iterator<Item = &T> {
        let is_below = |value: &T| prefix(value) < key;
        let ends_below = |chunk: &Vec<T>| chunk.last().is_some_and(is_below);
        let mut chunks = self.chunks[self.chunks.partition_point(ends_below)..].iter();
        let first = chunks.next().map_or(&[][..], Vec::as_slice);
        first[first.partition_point(is_below)..]
            .iter()
            .chain(chunks.flatten())
            .take_while(move |value| prefix(value) == key)
    }

    /// All values, ascending.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.chunks.iter().flatten()
    }

    /// The chunk where `value` belongs: the last chunk that does not start above it.
    fn chunk_of(&self, value: &T) -> usize {
        let below = self.chunks.partition_point(|chunk| chunk[0] <= *value);
        below.saturating_sub(1)
    }
}

/// A chunk is split at this length.
const CHUNK_MAX: usize = 512;

/// The capacity that is added to a full chunk. Doubling would leave too much unused.
const GROWTH: usize = 8;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn behaves_like_a_sorted_set(steps in proptest::collection::vec((any::<bool>(), 0u16..3000), 0..4000)) {
            let mut table = SortedSet::default();
            let mut twin = BTreeSet::new();
            for (add, value) in steps {
                if add {
                    prop_assert_eq!(table.insert(value), twin.insert(value));
                } else {
                    prop_assert_eq!(table.remove(&value), twin.remove(&value));
                }
            }
            prop_assert_eq!(table.len(), twin.len());
            prop_assert!(table.iter().eq(twin.iter()));
            for start in [0, 1, 500, 2999, 3000] {
                prop_assert!(table.range_from(&start).eq(twin.range(start..)));
                let same = twin.iter().filter(|value| *value / 700 == start / 700);
                prop_assert!(table.with_prefix(start / 700, |value| value / 700).eq(same));
            }
            table.retain(|value| value % 3 == 0);
            twin.retain(|value| value % 3 == 0);
            prop_assert_eq!(table.len(), twin.len());
            prop_assert!(table.iter().eq(twin.iter()));
        }
    }

    #[test]
    fn long_runs_split() {
        let mut table = SortedSet::default();
        for value in (0..10_000u32).rev() {
            assert!(table.insert(value));
        }
        assert!(table.iter().copied().eq(0..10_000));
        let room: usize = table.chunks.iter().map(Vec::capacity).sum();
        assert!(room < 10_000 + 10_000 / 16, "room for {room}");
    }
}
