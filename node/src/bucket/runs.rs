//! Groups reads from the S3 bucket, so that one range request reads the chunks or manifests that lie near each other in
//! a pack.

use std::ops::Range;

use attic_store::bucket::BucketError;
use attic_store::{ChunkLocation, PackId};
use bytes::Bytes;

use crate::bucket::SharedBucket;

impl SharedBucket {
    /// Reads the bytes of each item, unverified. Leaves out the items whose packs are gone.
    pub(crate) async fn read_all<T>(
        &self,
        items: Vec<(T, ChunkLocation)>,
    ) -> Result<Vec<(T, Bytes)>, BucketError> {
        let mut found = Vec::new();
        for mut run in group_into_runs(items) {
            if let Some(bytes) = self.read(&run.pack, run.range.clone()).await? {
                for (item, location) in std::mem::take(&mut run.items) {
                    found.push((item, run.slice_item(&bytes, &location)));
                }
            }
        }
        Ok(found)
    }
}

/// A byte range of one pack that a single request reads, and the items in it.
#[derive(Clone)]
pub(crate) struct ReadRun<T> {
    pub(crate) pack: PackId,
    pub(crate) range: Range<u64>,
    pub(crate) items: Vec<(T, ChunkLocation)>,
}

impl<T> ReadRun<T> {
    /// Returns the bytes of one item, given the bytes of the run's entire range.
    pub(crate) fn slice_item(&self, bytes: &Bytes, location: &ChunkLocation) -> Bytes {
        let start = (location.frame_range().start - self.range.start) as usize;
        bytes.slice(start..start + location.frame_len as usize)
    }
}

/// Groups neighbouring items into runs, which are ordered by their first item.
pub(crate) fn group_into_runs<T>(items: Vec<(T, ChunkLocation)>) -> Vec<ReadRun<T>> {
    let mut runs: Vec<ReadRun<T>> = Vec::new();
    for (item, location) in items {
        let range = location.frame_range();
        let near = runs.iter_mut().rev().take(RUNS_SEARCHED_MAX).find(|run| {
            run.pack == location.pack
                && range.start >= run.range.end
                && range.start - run.range.end <= GAP_MAX
                && range.end - run.range.start <= RUN_LEN_MAX
        });
        match near {
            Some(run) => {
                run.range.end = range.end;
                run.items.push((item, location));
            }
            None => runs.push(ReadRun {
                pack: location.pack,
                range,
                items: vec![(item, location)],
            }),
        }
    }
    runs
}

/// Largest gap between items, in bytes, that one request spans.
const GAP_MAX: u64 = 128 << 10;
const RUN_LEN_MAX: u64 = 4 << 20;
/// An item may extend any of this many latest runs, because a NAR's chunks may alternate between a few packs.
const RUNS_SEARCHED_MAX: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;

    fn location(pack: u8, offset: u32, len: u32) -> ChunkLocation {
        ChunkLocation {
            pack: PackId::from_bytes([pack; 16]),
            offset,
            frame_len: len,
            raw_len: len,
        }
    }

    #[test]
    fn nearby_chunks_share_a_request() {
        let chunks = vec![
            (0, location(1, 100, 50)),
            (1, location(2, 0, 10)),
            (2, location(1, 214, 50)),
            (3, location(1, 20 << 20, 50)),
            (4, location(1, 0, 50)),
        ];
        let found: Vec<(u8, Range<u64>, usize)> = group_into_runs(chunks)
            .into_iter()
            .map(|run| (run.pack.as_bytes()[0], run.range, run.items.len()))
            .collect();
        // Each frame follows a header of 64 bytes.
        let far = (20 << 20) + 64;
        let expected = [
            (1, 164..328, 2),
            (2, 64..74, 1),
            (1, far..far + 50, 1),
            (1, 64..114, 1),
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn no_request_is_longer_than_the_bound() {
        let chunk = |n| (n, location(1, n * 65_600, 65_536));
        let runs = group_into_runs((0..400).map(chunk).collect());
        let is_short = |run: &ReadRun<u32>| run.range.end - run.range.start <= RUN_LEN_MAX;
        assert!(runs.iter().all(is_short));
        assert_eq!(runs.iter().map(|run| run.items.len()).sum::<usize>(), 400);
        assert!(runs.len() <= 7, "{}", runs.len());
    }
}
