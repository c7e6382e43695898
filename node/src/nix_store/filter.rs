//! A *filter* is a compact set of store paths, by which a member tells the others what its Nix store offers. It is a
//! binary fuse filter of about 9 bits a path, plus the changes since that was built. One absent path in 256 is a false
//! positive.
//!
//! Members download the filter once, by its hash. After small changes they need only a new [`FilterSummary`].
//! The key of a path is the first 8 bytes of its hash.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xorf::{BinaryFuse8, BinaryFuse8Ref, DmaSerializable, Filter as _, FilterRef};

/// The hash and length of a filter, and the keys in which a set differs from it. The lists are sorted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FilterSummary {
    pub(crate) filter: [u8; 32],
    pub(crate) filter_len: u32,
    added: Vec<u64>,
    removed: Vec<u64>,
}

#[derive(Clone)]
pub(crate) struct ApproximatePathSet {
    summary: FilterSummary,
    /// **Shape**, little-endian: a seed (8 bytes at 0); a segment's length (4 bytes at 8), its mask (at 12), and the
    /// length of all segments but the last two, in which a lookup starts (at 16); then a byte for each slot.
    filter: Bytes,
}

impl ApproximatePathSet {
    /// Builds a new filter. `keys` must be sorted and without duplicates.
    pub(super) fn new(keys: &[u64]) -> Option<Self> {
        let built = BinaryFuse8::try_from(keys).ok()?;
        let mut filter = [&[0; HEAD_LEN], built.dma_fingerprints()].concat();
        built.dma_copy_descriptor_to(&mut filter);
        let summary = FilterSummary {
            filter: blake3::hash(&filter).into(),
            filter_len: filter.len().try_into().ok()?,
            added: Vec::new(),
            removed: Vec::new(),
        };
        let filter = filter.into();
        Some(Self { summary, filter })
    }

    /// Represents `keys` as changes to this filter, which was built from `base`. `None` if there are too many changes.
    pub(super) fn with_changes(&self, base: &[u64], keys: &[u64]) -> Option<Self> {
        let only_in = |one: &[u64], other: &[u64]| {
            let is_absent = |key: &u64| other.binary_search(key).is_err();
            let only: Vec<u64> = one.iter().copied().filter(is_absent).collect();
            (only.len() <= CHANGES_MAX).then_some(only)
        };
        let summary = FilterSummary {
            added: only_in(keys, base)?,
            removed: only_in(base, keys)?,
            ..self.summary
        };
        let filter = self.filter.clone();
        Some(Self { summary, filter })
    }

    /// Validates a set from a peer. The library trusts the lengths in a filter, and would panic on wrong ones.
    pub(crate) fn from_peer(summary: FilterSummary, filter: Bytes) -> Option<Self> {
        let word = |at: usize| filter.get(at..)?.first_chunk().copied();
        let number = |at| word(at).map(u32::from_le_bytes).map(u64::from);
        let segment = number(8)?;
        let mask = number(12)?;
        let starts = number(16)?;
        let fits = segment.is_power_of_two()
            && mask == segment - 1
            && starts > 0
            && starts.is_multiple_of(segment)
            && starts + 2 * segment == (filter.len() - HEAD_LEN) as u64;
        fits.then_some(Self { summary, filter })
    }

    pub(crate) fn summary(&self) -> &FilterSummary {
        &self.summary
    }

    /// The encoded filter, if its hash is `name`.
    pub(crate) fn filter(&self, name: &[u8; 32]) -> Option<Bytes> {
        (self.summary.filter == *name).then(|| self.filter.clone())
    }

    pub(crate) fn may_contain(&self, key: u64) -> bool {
        let (head, slots) = self.filter.split_at(HEAD_LEN);
        self.summary.added.binary_search(&key).is_ok()
            || BinaryFuse8Ref::from_dma(head, slots).contains(&key)
                && self.summary.removed.binary_search(&key).is_err()
    }
}

const HEAD_LEN: usize = BinaryFuse8::DESCRIPTOR_LEN;
/// With more added or more removed keys than this, a new filter is built, so that a summary stays about 8 KiB at most.
const CHANGES_MAX: usize = 512;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn twenty_stores_of_100_000_paths_take_less_than_4_mb() {
        let set = ApproximatePathSet::new(&(0..100_000).collect::<Vec<_>>()).unwrap();
        println!("twenty filters take {} bytes", 20 * set.filter.len());
        assert!(20 * set.filter.len() < 4_000_000);
        assert!((0..100_000).all(|key| set.may_contain(key)));
        assert!(
            (100_000..200_000)
                .filter(|key| set.may_contain(*key))
                .count()
                < 500
        );
    }

    #[test]
    fn few_changes_need_no_new_filter() {
        let base: Vec<u64> = (0..1000).collect();
        let set = ApproximatePathSet::new(&base).unwrap();
        let next = set
            .with_changes(&base, &(100..1100).collect::<Vec<_>>())
            .unwrap();
        assert!((0..1100).all(|key| next.may_contain(key) == (key >= 100)));
        assert!(
            set.with_changes(&base, &(0..2000).collect::<Vec<_>>())
                .is_none()
        );
    }

    #[test]
    fn only_filters_with_fitting_lengths_are_accepted() {
        for len in 1..200 {
            let ApproximatePathSet { summary, filter } =
                ApproximatePathSet::new(&(0..len).collect::<Vec<_>>()).unwrap();
            let accepts = |filter| ApproximatePathSet::from_peer(summary.clone(), filter).is_some();
            assert!(accepts(filter.clone()));
            assert!((0..filter.len()).all(|end| !accepts(filter.slice(..end))));
            for bit in 64..8 * HEAD_LEN {
                let mut wrong = filter.to_vec();
                wrong[bit / 8] ^= 1 << (bit % 8);
                assert!(!accepts(wrong.into()), "{len} keys, bit {bit}");
            }
        }
    }
}
