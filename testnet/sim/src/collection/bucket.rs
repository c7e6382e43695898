//! The simulated bucket and its requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::collector::ListedPack;
use attic_p2p::journal::{Condemnations, Entry};
use attic_p2p::membership::time::UnixTime;
use attic_store::PackId;

use super::{Chunk, World, WorldEvent};

#[derive(Clone, Debug)]
pub(super) enum Object {
    Pack(Arc<BTreeSet<Chunk>>),
    Entry(Arc<Entry>),
    Condemnations(Arc<Condemnations>),
}

/// Objects by key, with their modification times in Unix seconds.
#[derive(Debug, Default)]
pub(super) struct Bucket {
    objects: BTreeMap<String, (Object, u64)>,
}

/// A mutating request.
#[derive(Clone, Debug)]
pub(super) enum Request {
    Put(String, Object),
    Delete(String),
}

impl Bucket {
    pub(super) fn keys(&self, prefix: &str) -> Vec<String> {
        let from = self.objects.range(prefix.to_owned()..);
        let keys = from.map(|(key, _)| key);
        let below = keys.take_while(|key| key.starts_with(prefix));
        below.cloned().collect()
    }

    pub(super) fn entry(&self, key: &str) -> Option<Arc<Entry>> {
        match self.objects.get(key)? {
            (Object::Entry(entry), _) => Some(Arc::clone(entry)),
            _ => None,
        }
    }

    pub(super) fn condemnations(&self, key: &str) -> Option<Arc<Condemnations>> {
        match self.objects.get(key)? {
            (Object::Condemnations(sets), _) => Some(Arc::clone(sets)),
            _ => None,
        }
    }

    /// The chunks of a pack, if it is there.
    pub(super) fn pack(&self, pack: &PackId) -> Option<Arc<BTreeSet<Chunk>>> {
        match self.objects.get(&pack.object_key())? {
            (Object::Pack(chunks), _) => Some(Arc::clone(chunks)),
            _ => None,
        }
    }

    pub(super) fn existing(&self, packs: &BTreeSet<PackId>) -> BTreeSet<PackId> {
        let exists = |pack: &PackId| self.pack(pack).is_some();
        packs.iter().copied().filter(exists).collect()
    }

    /// All packs, with their chunks.
    pub(super) fn packs(&self) -> impl Iterator<Item = (PackId, &BTreeSet<Chunk>, u64)> {
        self.objects.iter().filter_map(|(key, (object, modified))| {
            let Object::Pack(chunks) = object else {
                return None;
            };
            Some((PackId::of_object_key(key)?, &**chunks, *modified))
        })
    }

    pub(super) fn listed(&self) -> Vec<ListedPack> {
        let packs = self.packs();
        let listed = packs.map(|(pack, chunks, modified)| ListedPack {
            pack,
            len: chunks.len() as u64 * u64::from(CHUNK_LEN),
            modified: UnixTime(modified),
        });
        listed.collect()
    }
}

impl World {
    /// Sends a request. `None` if no response arrives: it may have taken effect, or may later.
    pub(super) fn send(&mut self, request: Request) -> Option<()> {
        self.reach_bucket()?;
        if !self.is_quiet && self.random.chance(self.setting.lost) {
            self.counts.lost += 1;
            match self.random.below(3) {
                0 => self.apply(request),
                1 => {
                    let late = self.between(Duration::from_millis(1), LATE_MAX);
                    self.events.after(late, WorldEvent::Apply(request));
                }
                _ => {}
            }
            return None;
        }
        self.apply(request);
        Some(())
    }

    /// `None` if a request fails, at random or during the outage.
    pub(super) fn reach_bucket(&mut self) -> Option<()> {
        let is_out = (OUT_AFTER..OUT_AFTER + self.setting.outage).contains(&self.events.now());
        (self.is_quiet || !(is_out || self.random.chance(self.setting.refused))).then_some(())
    }

    pub(super) fn apply(&mut self, request: Request) {
        let now = self.server_time();
        match request {
            Request::Put(key, object) => {
                if let Object::Entry(entry) = &object {
                    self.oracle.refer(&entry.references);
                }
                self.bucket.objects.insert(key, (object, now));
            }
            Request::Delete(key) => {
                let gone = self.bucket.objects.remove(&key);
                if let Some((Object::Pack(_), _)) = gone {
                    self.counts.deleted += 1;
                    self.check_losses("a pack was deleted");
                }
            }
        }
    }
}

/// Large enough that a one-chunk pack does not count as small.
pub(super) const CHUNK_LEN: u32 = 40 << 20;
/// Start of the outage, late enough that there is data to lose.
const OUT_AFTER: Duration = Duration::from_secs(600);
/// Maximum delay before an unanswered request takes effect.
const LATE_MAX: Duration = Duration::from_secs(600);
