//! Groups the paths of a push into *batches*, whose paths are read, sent and committed together. Does no I/O.
//!
//! A large NAR gets its own batch; small NARs share a round trip and a commit. A path's references are in the same or
//! an earlier batch, and each batch lists its dependencies, so a cache never serves a path before its references.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use attic_store::narinfo::PathInfo;
use attic_store::store_path::StorePath;
use attic_store::topological::references_first;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct UploadBatch {
    /// The paths, as indexes into the list given to [`into_batches`]. References come first. It is never empty.
    pub(crate) paths: Vec<usize>,
    /// Positions of the earlier batches that contain references of these paths.
    pub(crate) after: BTreeSet<usize>,
}

/// Groups `infos`, each path once, into batches.
pub(crate) fn into_batches(infos: &[&PathInfo]) -> Vec<UploadBatch> {
    let position: BTreeMap<_, _> = infos.iter().map(|info| &info.path).zip(0..).collect();
    let references = |at: usize| {
        let references = infos[at].references.iter();
        references.filter_map(|path| position.get(path).copied())
    };
    let groups = group(infos, &references_first(0..infos.len(), references));
    let mut batch_of = BTreeMap::new();
    for (number, group) in groups.iter().enumerate() {
        batch_of.extend(group.iter().map(|&at| (&infos[at].path, number)));
    }
    let batch = |(number, paths): (usize, Vec<usize>)| {
        let references = paths.iter().flat_map(|&at| &infos[at].references);
        let batches = references.filter_map(|path| batch_of.get(path).copied());
        let after = batches.filter(|&earlier| earlier < number).collect();
        UploadBatch { paths, after }
    };
    groups.into_iter().enumerate().map(batch).collect()
}

/// Groups the paths in `order`, which has references first. Small paths collect in a *bundle*. A large path is a group
/// of its own, which goes ahead of the unfinished bundle unless it refers to a path in that bundle.
fn group(infos: &[&PathInfo], order: &[usize]) -> Vec<Vec<usize>> {
    let mut groups = Vec::new();
    let mut bundle = SmallPathBundle::default();
    for &at in order {
        let info = infos[at];
        if info.nar_size > BUNDLED_NAR_LEN_MAX {
            let mut references = info.references.iter();
            if references.any(|reference| bundle.names.contains(reference)) {
                groups.push(mem::take(&mut bundle).paths);
            }
            groups.push(vec![at]);
            continue;
        }
        if !bundle.has_capacity_for(info) {
            groups.push(mem::take(&mut bundle).paths);
        }
        bundle.add(at, info);
    }
    groups.push(bundle.paths);
    groups.retain(|group| !group.is_empty());
    groups
}

#[derive(Default)]
struct SmallPathBundle<'a> {
    paths: Vec<usize>,
    names: BTreeSet<&'a StorePath>,
    nar_bytes: u64,
    references: usize,
}

impl<'a> SmallPathBundle<'a> {
    fn has_capacity_for(&self, info: &PathInfo) -> bool {
        self.paths.len() < BUNDLE_PATHS_MAX
            && self.nar_bytes + info.nar_size <= BUNDLE_NAR_LEN_MAX
            && self.references + info.references.len() <= BUNDLE_REFERENCES_MAX
    }

    fn add(&mut self, at: usize, info: &'a PathInfo) {
        self.paths.push(at);
        self.names.insert(&info.path);
        self.nar_bytes += info.nar_size;
        self.references += info.references.len();
    }
}

/// The largest NAR, in bytes, that shares a batch with others. A larger one fills requests by itself.
const BUNDLED_NAR_LEN_MAX: u64 = 2 << 20;
/// The most NAR bytes in a bundle, which bounds how much a retry has to read again.
const BUNDLE_NAR_LEN_MAX: u64 = 8 << 20;
const BUNDLE_PATHS_MAX: usize = 64;
/// The request that commits a batch lists all references, at up to 244 bytes each, and may be limited to a MiB.
const BUNDLE_REFERENCES_MAX: usize = 2048;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::info;

    /// Rows are the NAR sizes and references of paths that are numbered from 0.
    fn batched(rows: &[(u64, &[u64])]) -> Vec<UploadBatch> {
        let numbered = rows.iter().zip(0..);
        let infos: Vec<_> = numbered
            .map(|((size, refs), n)| info(n, *size, refs))
            .collect();
        into_batches(&Vec::from_iter(&infos))
    }

    fn batch(paths: &[usize], after: &[usize]) -> UploadBatch {
        let paths = paths.to_vec();
        let after = after.iter().copied().collect();
        UploadBatch { paths, after }
    }

    const LARGE: u64 = BUNDLED_NAR_LEN_MAX + 1;

    #[test]
    fn small_paths_share_a_batch_and_references_come_first() {
        assert_eq!(batched(&[]), []);
        assert_eq!(batched(&[(1, &[0])]), [batch(&[0], &[])]);
        let found = batched(&[(1, &[2]), (1, &[]), (1, &[1])]);
        assert_eq!(found, [batch(&[1, 2, 0], &[])]);
    }

    #[test]
    fn a_large_path_goes_alone_and_before_a_bundle_it_does_not_need() {
        let found = batched(&[(1, &[]), (LARGE, &[]), (1, &[1])]);
        assert_eq!(found, [batch(&[1], &[]), batch(&[0, 2], &[0])]);
        let expected = [batch(&[0], &[]), batch(&[1], &[0]), batch(&[2], &[1])];
        assert_eq!(batched(&[(1, &[]), (LARGE, &[0]), (1, &[1])]), expected);
    }

    #[test]
    fn bundles_are_bounded_in_paths_and_bytes() {
        for (count, size, lens) in [(130, 1, [64, 64, 2]), (10, BUNDLED_NAR_LEN_MAX, [4, 4, 2])] {
            let batches = batched(&vec![(size, &[][..]); count]);
            let found: Vec<_> = batches.iter().map(|batch| batch.paths.len()).collect();
            assert_eq!(found, lens);
        }
    }

    #[test]
    fn a_cycle_loses_no_path_and_never_waits_forward() {
        let batches = batched(&[(LARGE, &[1]), (LARGE, &[2]), (LARGE, &[0])]);
        assert_eq!(batches.len(), 3);
        for (number, batch) in batches.iter().enumerate() {
            assert!(batch.after.iter().all(|earlier| *earlier < number));
        }
    }
}
