//! Encodes a part of a NAR as a delta. The requesting member names the base, and the region of it that probably
//! resembles the requested part.

use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::provider::DeltaOffer;
use attic_p2p::wire::DeltaBaseName;
use attic_store::delta;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::cluster::requests::delta_bases::DeltaBaseOpener;
use crate::local_node::delta_base::{BaseError, DeltaBase, STORED_LEN_MAX};
use crate::sys::expiring_map::{ExpiringMap, MapLimits};
use crate::sys::task::blocking;

/// Encodes the deltas for the chunk server and the Nix store provider, on [`THREADS`] threads with under 4 MiB each.
pub(crate) struct DeltaEncoder {
    source: Arc<dyn DeltaBaseOpener>,
    /// Caches the opened bases, which saves a check of the rights for each chunk. `None` marks an unusable base.
    open_bases: Mutex<ExpiringMap<BaseAccessKey, Option<Arc<DeltaBase>>>>,
    /// Limits the deltas that are being encoded or wait for a thread.
    queue: Arc<Semaphore>,
    threads: Arc<Semaphore>,
}

type BaseAccessKey = (NodeId, CacheId, DeltaBaseName);

impl DeltaEncoder {
    pub(crate) fn new(source: Arc<dyn DeltaBaseOpener>) -> Arc<Self> {
        Arc::new(Self {
            source,
            open_bases: Mutex::new(ExpiringMap::new(OPEN_BASES)),
            queue: Arc::new(Semaphore::new(THREADS + WAITING_MAX)),
            threads: Arc::new(Semaphore::new(THREADS)),
        })
    }

    /// Encodes the bytes that `read` returns as a delta. Returns `Ok(None)` if too many deltas wait, or if this one is
    /// not shorter than `len_to_beat`.
    pub(crate) async fn encode(
        self: Arc<Self>,
        cache: CacheId,
        offer: DeltaOffer,
        len_to_beat: usize,
        read: impl FnOnce() -> Option<Bytes> + Send + 'static,
    ) -> Result<Option<Bytes>, BaseError> {
        let Ok(queue_permit) = Arc::clone(&self.queue).try_acquire_owned() else {
            return Ok(None);
        };
        // The semaphore is never closed.
        let thread = Arc::clone(&self.threads).acquire_owned().await;
        blocking(move || {
            let _permits = (queue_permit, thread);
            let base = self.open((offer.peer, cache, offer.base))?;
            let region = base.read(offer.region).ok_or(BaseError::Unusable)?;
            let delta = read().and_then(|plain| delta::encode(&region, &plain, len_to_beat));
            Ok(delta.map(Bytes::from))
        })
        .await
    }

    /// Closes the bases that were opened over a second ago, because an open base cannot be garbage-collected.
    pub(super) fn close_idle(&self) {
        self.open_bases.lock().drop_expired(Instant::now());
    }

    /// Opens a base if the member may use it. This blocks the thread.
    pub(super) fn open(&self, key: BaseAccessKey) -> Result<Arc<DeltaBase>, BaseError> {
        if let Some(known) = self.open_bases.lock().find(&key, Instant::now()) {
            return known.clone().ok_or(BaseError::Unusable);
        }
        let (member, cache, name) = key;
        let base = match self.source.open(member, cache, name) {
            Ok(base) => Some(Arc::new(base)),
            Err(BaseError::Unusable) => None,
            Err(BaseError::Busy) => return Err(BaseError::Busy),
        };
        // The weight is memory in bytes: an open base takes about a thousandth of its size.
        let weight = base.as_ref().map_or(0, |base| base.size >> 10) as usize;
        let mut open_bases = self.open_bases.lock();
        open_bases.insert(key, base.clone(), weight, Instant::now());
        base.ok_or(BaseError::Unusable)
    }
}

const THREADS: usize = 2;
const WAITING_MAX: usize = 32;
const OPEN_BASES: MapLimits = MapLimits {
    ttl: Duration::from_secs(1),
    len_max: 256,
    weight_max: 2 * (STORED_LEN_MAX >> 10) as usize,
};
