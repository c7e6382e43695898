//! The bucket of the garbage collection simulation, and the requests that change it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use attic_p2p::collector::ListedPack;
use attic_p2p::journal::{Condemnations, JournalEntry};
use attic_p2p::membership::time::UnixTime;
use attic_store::PackId;

use crate::collection::content::ChunkNumber;

#[derive(Clone, Debug)]
pub(super) enum SimulatedObject {
    Pack(Arc<BTreeSet<ChunkNumber>>),
    Entry(Arc<JournalEntry>),
    Condemnations(Arc<Condemnations>),
}

/// Objects by key, with their modification times in Unix seconds.
#[derive(Debug, Default)]
pub(super) struct SimulatedBucket {
    pub(super) objects: BTreeMap<String, (SimulatedObject, u64)>,
}

#[derive(Clone, Debug)]
pub(super) enum BucketMutation {
    Put(String, SimulatedObject),
    Delete(String),
}

impl SimulatedBucket {
    pub(super) fn keys(&self, prefix: &str) -> Vec<String> {
        let from = self.objects.range(prefix.to_owned()..);
        let keys = from.map(|(key, _)| key);
        let below = keys.take_while(|key| key.starts_with(prefix));
        below.cloned().collect()
    }

    pub(super) fn entry(&self, key: &str) -> Option<Arc<JournalEntry>> {
        match self.objects.get(key)? {
            (SimulatedObject::Entry(entry), _) => Some(Arc::clone(entry)),
            _ => None,
        }
    }

    pub(super) fn condemnations(&self, key: &str) -> Option<Arc<Condemnations>> {
        match self.objects.get(key)? {
            (SimulatedObject::Condemnations(sets), _) => Some(Arc::clone(sets)),
            _ => None,
        }
    }

    /// The chunks of a pack, if it is there.
    pub(super) fn pack(&self, pack: &PackId) -> Option<Arc<BTreeSet<ChunkNumber>>> {
        match self.objects.get(&pack.object_key())? {
            (SimulatedObject::Pack(chunks), _) => Some(Arc::clone(chunks)),
            _ => None,
        }
    }

    pub(super) fn existing_packs(&self, packs: &BTreeSet<PackId>) -> BTreeSet<PackId> {
        let exists = |pack: &PackId| self.pack(pack).is_some();
        packs.iter().copied().filter(exists).collect()
    }

    /// All packs, with their chunks.
    pub(super) fn packs(&self) -> impl Iterator<Item = (PackId, &BTreeSet<ChunkNumber>, u64)> {
        self.objects.iter().filter_map(|(key, (object, modified))| {
            let SimulatedObject::Pack(chunks) = object else {
                return None;
            };
            Some((PackId::from_object_key(key)?, &**chunks, *modified))
        })
    }

    pub(super) fn list_packs(&self) -> Vec<ListedPack> {
        let packs = self.packs();
        let listed = packs.map(|(pack, chunks, modified)| ListedPack {
            pack,
            len: chunks.len() as u64 * u64::from(CHUNK_LEN),
            modified: UnixTime(modified),
        });
        listed.collect()
    }
}

/// Large enough that a one-chunk pack does not count as small.
pub(super) const CHUNK_LEN: u32 = 40 << 20;
