//! The chunks of a NAR whose manifest is known, and their division into sections. A `chunk: u32` is a position in the
//! manifest.

use std::collections::HashMap;
use std::sync::Arc;

use attic_p2p::wire::NarLayout;
use attic_store::ChunkId;
use attic_store::manifest::{Manifest, ManifestEntry};
use bytes::Bytes;

/// The manifest of a NAR that is being downloaded, with its encoded form and its layout in sections.
#[derive(Debug)]
pub(crate) struct ChunkMap {
    pub(crate) manifest: Manifest,
    pub(crate) encoded: Bytes,
    pub(crate) layout: Arc<NarLayout>,
    /// Lists all positions of each chunk that occurs more than once. Such a chunk is fetched only once.
    pub(crate) duplicates: HashMap<ChunkId, Vec<u32>>,
}

impl ChunkMap {
    pub(crate) fn new(manifest: Manifest, encoded: Bytes, layout: NarLayout) -> Self {
        let mut duplicates: HashMap<ChunkId, Vec<u32>> = HashMap::new();
        for (chunk, entry) in (0..).zip(manifest.chunks()) {
            duplicates.entry(entry.id).or_default().push(chunk);
        }
        duplicates.retain(|_, positions| positions.len() > 1);
        Self {
            manifest,
            encoded,
            layout: Arc::new(layout),
            duplicates,
        }
    }

    pub(crate) fn entry(&self, chunk: u32) -> &ManifestEntry {
        &self.manifest.chunks()[chunk as usize]
    }

    /// Returns all positions of the chunk at `chunk`, including `chunk` itself.
    pub(crate) fn positions(&self, chunk: u32) -> Vec<u32> {
        let duplicates = self.duplicates.get(&self.entry(chunk).id);
        duplicates.cloned().unwrap_or_else(|| vec![chunk])
    }

    pub(crate) fn ids(&self) -> Vec<ChunkId> {
        let entries = self.manifest.chunks().iter();
        entries.map(|entry| entry.id).collect()
    }
}
