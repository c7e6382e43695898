//! Groups the chunks or manifests that lie near each other in a pack, so that one request reads them.

use std::ops::Range;

use attic_store::PackId;
use attic_store::bucket::BucketError;
use attic_store::bucket::pack::BucketLocation;
use bytes::Bytes;

use crate::bucket::SharedBucket;

impl SharedBucket {
    /// Reads the bytes of each item, unverified. Leaves out the items whose packs are gone.
    pub(crate) async fn read_all<T>(
        &self,
        items: Vec<(T, BucketLocation)>,
    ) -> Result<Vec<(T, Bytes)>, BucketError> {
        let mut found = Vec::new();
        for mut run in runs(items) {
            if let Some(bytes) = self.read(&run.pack, run.range.clone()).await? {
                for (item, place) in std::mem::take(&mut run.items) {
                    found.push((item, run.cut(&bytes, &place)));
                }
            }
        }
        Ok(found)
    }
}

/// A byte range of one pack that a single request reads, and the items in it.
#[derive(Clone)]
pub(super) struct Run<T> {
    pub(super) pack: PackId,
    pub(super) range: Range<u64>,
    pub(super) items: Vec<(T, BucketLocation)>,
}

impl<T> Run<T> {
    /// Returns the bytes of one item, given the bytes of the run's entire range.
    pub(super) fn cut(&self, bytes: &Bytes, place: &BucketLocation) -> Bytes {
        let start = (u64::from(place.offset) - self.range.start) as usize;
        bytes.slice(start..start + place.len as usize)
    }
}

/// Groups neighbouring items into runs, which are ordered by their first item.
pub(super) fn runs<T>(items: Vec<(T, BucketLocation)>) -> Vec<Run<T>> {
    let mut runs: Vec<Run<T>> = Vec::new();
    for (item, place) in items {
        let range = place.range();
        let near = runs.iter_mut().rev().take(RUNS_LOOKED_AT).find(|run| {
            run.pack == place.pack
                && range.start >= run.range.end
                && range.start - run.range.end <= GAP_MAX
                && range.end - run.range.start <= RUN_LEN_MAX
        });
        match near {
            Some(run) => {
                run.range.end = range.end;
                run.items.push((item, place));
            }
            None => runs.push(Run {
                pack: place.pack,
                range,
                items: vec![(item, place)],
            }),
        }
    }
    runs
}

/// Largest gap between items, in bytes, that one request spans.
const GAP_MAX: u64 = 128 << 10;
const RUN_LEN_MAX: u64 = 4 << 20;
/// An item may extend any of this many latest runs, because a NAR's chunks may alternate between a few packs.
const RUNS_LOOKED_AT: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;

    fn place(pack: u8, offset: u32, len: u32) -> BucketLocation {
        BucketLocation {
            pack: PackId::from_bytes([pack; 16]),
            offset,
            len,
            raw_len: len,
        }
    }

    #[test]
    fn nearby_chunks_share_a_request() {
        let chunks = vec![
            (0, place(1, 100, 50)),
            (1, place(2, 0, 10)),
            (2, place(1, 214, 50)),
            (3, place(1, 20 << 20, 50)),
            (4, place(1, 0, 50)),
        ];
        let found: Vec<(u8, Range<u64>, usize)> = runs(chunks)
            .into_iter()
            .map(|run| (run.pack.as_bytes()[0], run.range, run.items.len()))
            .collect();
        let far = 20 << 20;
        let expected = [
            (1, 100..264, 2),
            (2, 0..10, 1),
            (1, far..far + 50, 1),
            (1, 0..50, 1),
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn no_request_is_longer_than_the_bound() {
        let chunk = |n| (n, place(1, n * 65_600, 65_536));
        let runs = runs((0..400).map(chunk).collect());
        let is_short = |run: &Run<u32>| run.range.end - run.range.start <= RUN_LEN_MAX;
        assert!(runs.iter().all(is_short));
        assert_eq!(runs.iter().map(|run| run.items.len()).sum::<usize>(), 400);
        assert!(runs.len() <= 7, "{}", runs.len());
    }
}
