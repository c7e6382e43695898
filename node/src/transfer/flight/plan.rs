//! The manifest of a download, and its division into segments.

use std::collections::HashMap;
use std::sync::Arc;

use attic_p2p::wire::Layout;
use attic_store::ChunkId;
use attic_store::manifest::{Manifest, ManifestEntry};
use bytes::Bytes;

/// The manifest and the data derived from it.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) manifest: Manifest,
    pub(super) encoded: Bytes,
    pub(super) layout: Arc<Layout>,
    /// All positions of chunks that occur more than once, and are fetched once.
    pub(super) twins: HashMap<ChunkId, Vec<u32>>,
}

impl Plan {
    pub(super) fn new(manifest: Manifest, encoded: Bytes, layout: Layout) -> Plan {
        let mut twins: HashMap<ChunkId, Vec<u32>> = HashMap::new();
        for (chunk, entry) in (0..).zip(manifest.chunks()) {
            twins.entry(entry.id).or_default().push(chunk);
        }
        twins.retain(|_, places| places.len() > 1);
        Plan {
            manifest,
            encoded,
            layout: Arc::new(layout),
            twins,
        }
    }

    pub(super) fn entry(&self, chunk: u32) -> &ManifestEntry {
        &self.manifest.chunks()[chunk as usize]
    }

    /// All positions of the chunk at `chunk`, including `chunk` itself.
    pub(super) fn places(&self, chunk: u32) -> Vec<u32> {
        let twins = self.twins.get(&self.entry(chunk).id);
        twins.cloned().unwrap_or_else(|| vec![chunk])
    }

    pub(super) fn ids(&self) -> Vec<ChunkId> {
        let entries = self.manifest.chunks().iter();
        entries.map(|entry| entry.id).collect()
    }
}
