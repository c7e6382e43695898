//! While a NAR is pushed or downloaded, *seeding* looks for its chunks in this machine's `/nix/store` and copies them
//! into the node's own store, so that they need not cross the network. It happens only while the operator shares that
//! Nix store with the cluster.

use std::time::{Duration, Instant};

use attic_store::frame::FrameEncoder;
use attic_store::{ChunkId, Lease, StorePath};

use crate::caches::Cache;
use crate::local_node::LocalNode;

impl LocalNode {
    /// Stores those of the chunks `ids` that the node is missing and finds in `path`, or in another version of its
    /// package. `lease` keeps them from being collected. `None` means that it gave up: the network supplies the rest.
    /// Blocks on the disk.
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
        // The chunks stay uncompressed, since `put_frames` compresses them in parallel.
        let mut encoder = FrameEncoder::uncompressed();
        let in_time = |_: &_| started.elapsed() < TIME_MAX;
        for batch in missing.chunks(BATCH_LEN).take_while(in_time) {
            let mut found = Vec::new();
            for &id in batch {
                if let Some(chunk) = find(id) {
                    found.push((*id, chunk.len() as u32, encoder.encode(&chunk).ok()?));
                }
            }
            let frames = found.iter().map(|(id, len, frame)| (*id, *len, &frame[..]));
            let frames: Vec<_> = frames.collect();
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
