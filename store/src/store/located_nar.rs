//! Caches the manifests and chunk locations of recently read NARs, so that repeated reads need no lookups.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use crate::hash::NarHash;
use crate::locator::ChunkLocation;
use crate::lock::Mutex;
use crate::manifest::Manifest;
use crate::pack_id::PackId;

pub(crate) struct LocatedNar {
    pub(crate) manifest: Manifest,
    pub(crate) locations: Vec<ChunkLocation>,
    /// The length that each pack must have to contain these chunks. Readers check it to detect truncated packs.
    pub(crate) packs: BTreeMap<PackId, u64>,
}

impl LocatedNar {
    pub(crate) fn new(manifest: Manifest, locations: Vec<ChunkLocation>) -> Self {
        let mut packs = BTreeMap::new();
        for at in &locations {
            let end: &mut u64 = packs.entry(at.pack).or_default();
            *end = at.frame_range().end.max(*end);
        }
        Self {
            manifest,
            locations,
            packs,
        }
    }
}

/// An LRU cache of located NARs, bounded by total chunk count.
#[derive(Default)]
pub(crate) struct LocatedNarCache {
    /// Entries are (sequence number of the import, chunk count, NAR), the most recently used last. A NAR that is
    /// imported again gets a new number, so its stale entry no longer matches.
    nars: Mutex<VecDeque<(u64, usize, Arc<LocatedNar>)>>,
}

impl LocatedNarCache {
    pub(crate) fn find(&self, hash: &NarHash, seq: u64) -> Option<Arc<LocatedNar>> {
        let mut nars = self.nars.lock();
        let is_match = |(known, _, nar): &(u64, usize, Arc<LocatedNar>)| {
            *known == seq && nar.manifest.nar_hash() == hash
        };
        let position = nars.iter().rposition(is_match)?;
        let entry = nars.remove(position)?;
        let nar = Arc::clone(&entry.2);
        nars.push_back(entry);
        Some(nar)
    }

    pub(crate) fn keep(&self, seq: u64, nar: Arc<LocatedNar>) {
        let mut nars = self.nars.lock();
        nars.push_back((seq, nar.locations.len(), nar));
        let mut chunks: usize = nars.iter().map(|(_, chunks, _)| chunks).sum();
        while (chunks > CACHED_CHUNKS_MAX || nars.len() > CACHED_NARS_MAX) && nars.len() > 1 {
            if let Some((_, len, _)) = nars.pop_front() {
                chunks -= len;
            }
        }
    }

    pub(crate) fn forget(&self, hash: &NarHash) {
        let mut nars = self.nars.lock();
        nars.retain(|(.., nar)| nar.manifest.nar_hash() != hash);
    }

    /// Drops everything. Garbage collection calls this after it has moved chunks.
    pub(crate) fn clear(&self) {
        self.nars.lock().clear();
    }
}

/// A cached chunk takes 76 bytes, so this is 20 MB.
const CACHED_CHUNKS_MAX: usize = 1 << 18;
const CACHED_NARS_MAX: usize = 1024;
