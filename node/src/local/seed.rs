//! Takes chunks of a push or download from this machine's Nix store, so that they need not cross the network.

use std::time::{Duration, Instant};

use attic_store::frame::FrameEncoder;
use attic_store::{ChunkId, Lease, StorePath};

use crate::caches::Cache;
use crate::local::LocalNode;

impl LocalNode {
    /// Stores those chunks of `path` that are missing from the node and that the Nix store has. Stops at the first
    /// failure, since the network can supply the rest. Blocks on the disk.
    pub(crate) fn seed(
        &self,
        cache: &Cache,
        path: &StorePath,
        lease: &Lease,
        ids: &[ChunkId],
    ) -> Option<()> {
        let started = self.nix_store.is_shared().then(Instant::now)?;
        let missing = ids.iter().zip(self.store.missing(lease, ids).ok()?);
        let missing: Vec<_> = missing
            .filter_map(|(id, is_missing)| is_missing.then_some(id))
            .collect();
        if missing.len() < MISSING_MIN {
            return None;
        }
        let find = self.nix_store.chunk_reader_for(&self.caches, cache, path)?;
        // The store compresses each chunk itself, on all processors.
        let mut encoder = FrameEncoder::uncompressed();
        let in_time = |_: &_| started.elapsed() < TIME_MAX;
        for batch in missing.chunks(BATCH_LEN).take_while(in_time) {
            let mut found = Vec::new();
            for &id in batch {
                if let Some(chunk) = find(id) {
                    found.push((*id, chunk.len() as u32, encoder.encode(&chunk).ok()?));
                }
            }
            let frames: Vec<_> = found
                .iter()
                .map(|(id, len, frame)| (*id, *len, &frame[..]))
                .collect();
            self.store.put_frames(lease, &frames).ok()?;
            let bytes = found.iter().map(|(_, len, _)| u64::from(*len)).sum();
            self.metrics.nix_store.reused_bytes.inc_by(bytes);
        }
        Some(())
    }
}

/// The number of chunks that each search keeps in memory.
const BATCH_LEN: usize = 8;
/// Fewer missing chunks than this arrive faster over the network than a search finds them.
const MISSING_MIN: usize = 4;
/// The time limit of a search, well below the time after which a client's download gets a 404.
const TIME_MAX: Duration = Duration::from_secs(8);
