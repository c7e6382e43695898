//! The *base* is a similar NAR that is here. A peer may send a chunk as a delta to a *region* of it.

use attic_p2p::ids::NodeId;
use attic_p2p::wire::{BaseRegions, ChunkRange, REGIONS_MAX};
use attic_store::ChunkId;
use attic_store::delta::Region;
use attic_store::manifest::ManifestEntry;

use crate::download::chunk_map::ChunkMap;
use crate::exchange::link::matches_entry;
use crate::source::deltas::{Decoded, DeltaDecoder};

pub(super) struct ChunkBase {
    decoder: DeltaDecoder,
    regions: Vec<Region>,
}

impl ChunkBase {
    /// Blocks.
    pub(super) fn new(decoder: DeltaDecoder, map: &ChunkMap) -> ChunkBase {
        let regions = decoder.base.regions(map.manifest.chunks());
        ChunkBase { decoder, regions }
    }

    /// What a request for these chunks tells a peer about the base.
    pub(super) fn offer(&self, peer: &NodeId, ranges: &[ChunkRange]) -> Option<BaseRegions> {
        if !self.decoder.is_for(peer) {
            return None;
        }
        let chunks = ranges
            .iter()
            .flat_map(|range| range.first..range.first + range.count);
        let regions = chunks.map(|chunk| self.regions[chunk as usize]);
        Some(BaseRegions {
            name: self.decoder.base.name,
            regions: regions.take(REGIONS_MAX).collect(),
        })
    }

    /// A delta is right if it gives the chunk that the manifest names, and that gives its frame.
    /// Blocks.
    pub(super) fn decode(
        &self,
        chunk: u32,
        entry: &ManifestEntry,
        delta: &[u8],
    ) -> Option<Decoded> {
        let is_right = |decoded: &Decoded| {
            ChunkId::of(&decoded.plain) == entry.id && matches_entry(&decoded.frame, entry)
        };
        let region = self.regions[chunk as usize];
        self.decoder
            .decode(region, delta, entry.raw_len as usize, is_right)
    }
}
