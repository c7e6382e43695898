//! Fills in chunks from this machine's Nix store, so that they need not cross the network. Blocking.

use std::time::{Duration, Instant};

use attic_store::frame::FrameEncoder;
use attic_store::{ChunkId, Lease, StorePath};

use crate::caches::Cache;
use crate::local::Local;

impl Local {
    /// Stores those chunks of `path` that the node lacks and the Nix store has. Stops at the first
    /// failure, since the network can supply the rest.
    pub(crate) fn seed(
        &self,
        cache: &Cache,
        path: &StorePath,
        lease: &Lease,
        ids: &[ChunkId],
    ) -> Option<()> {
        let started = self.nix_store.is_on().then(Instant::now)?;
        let missing = ids.iter().zip(self.store.missing(lease, ids).ok()?);
        let missing: Vec<_> = missing
            .filter_map(|(id, is_missing)| is_missing.then_some(id))
            .collect();
        if missing.len() < MISSING_MIN {
            return None;
        }
        let find = self.nix_store.chunks_like(&self.caches, cache, path)?;
        let mut encoder = FrameEncoder::new();
        let in_time = |_: &_| started.elapsed() < TIME_MAX;
        for id in missing.into_iter().take_while(in_time) {
            let Some(chunk) = find(id) else { continue };
            let frame = encoder.encode(&chunk).ok()?;
            let len = chunk.len() as u32;
            self.store.put_frame(lease, *id, len, &frame).ok()?;
            self.metrics.nix_store.reused_bytes.inc_by(len.into());
        }
        Some(())
    }
}

/// Fewer chunks arrive faster than they are found.
const MISSING_MIN: usize = 4;
/// Well below the time after which a client's download is answered 404.
const TIME_MAX: Duration = Duration::from_secs(8);
