//! Lets a chunk transfer receive deltas against regions of a base that this node already has.

use attic_p2p::ids::NodeId;
use attic_p2p::wire::{ChunkRange, DeltaBaseOffer, REGIONS_MAX};
use attic_store::ChunkId;
use attic_store::delta::BaseRegion;
use attic_store::manifest::ManifestEntry;

use crate::cluster::exchange::request_stream::matches_entry;
use crate::fetch::download::chunk_map::ChunkMap;
use crate::fetch::source::deltas::{DecodedDelta, DeltaDecoder};

/// The base of one transfer, with the region that each chunk of the new NAR is compared against.
pub(super) struct ChunkDeltaBase {
    decoder: DeltaDecoder,
    regions: Vec<BaseRegion>,
}

impl ChunkDeltaBase {
    /// Chooses a region for each chunk in the new NAR's manifest. This blocks the thread.
    pub(super) fn new(decoder: DeltaDecoder, map: &ChunkMap) -> Self {
        let regions = decoder.base.regions(map.manifest.chunks());
        Self { decoder, regions }
    }

    /// Returns the base and regions to name in a request for these chunks, or `None` if this peer may not use the base.
    pub(super) fn regions_for(
        &self,
        peer: &NodeId,
        ranges: &[ChunkRange],
    ) -> Option<DeltaBaseOffer> {
        if !self.decoder.may_offer_to(peer) {
            return None;
        }
        let chunks = ranges
            .iter()
            .flat_map(|range| range.first..range.first + range.count);
        let regions = chunks.map(|chunk| self.regions[chunk as usize]);
        Some(DeltaBaseOffer {
            name: self.decoder.base.name,
            regions: regions.take(REGIONS_MAX).collect(),
        })
    }

    /// Decodes a delta. Returns `None` unless the chunk and its compressed frame match the manifest entry. This blocks.
    pub(super) fn decode(
        &self,
        chunk: u32,
        entry: &ManifestEntry,
        delta: &[u8],
    ) -> Option<DecodedDelta> {
        let region = self.regions[chunk as usize];
        self.decoder
            .decode(region, delta, entry.raw_len as usize, |decoded| {
                ChunkId::of(&decoded.plain) == entry.id && matches_entry(&decoded.frame, entry)
            })
    }
}
