//! Requests narinfos from one member's Nix store, in batches.
//!
//! Lookups that arrive while a request is in flight share the next request. A reply also brings the narinfos of
//! references, so all its narinfos are cached for a moment. The caller must verify each narinfo that it uses.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use attic_p2p::ids::CacheId;
use attic_store::{PathInfo, StorePathHash};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::timeout;

use crate::cluster::network::nix_store_query::{
    NixStoreQuery, NixStoreReply, decode_paths, path_weight,
};
use crate::cluster::network::query::HASHES_MAX;
use crate::directory::view::PathKey;
use crate::fetch::source::nix_stores::link::MemberStoreLink;
use crate::sys::expiring_map::{ExpiringMap, MapLimits};
use crate::sys::task::spawn;

/// Queues and sends the lookups for one `MemberStore`. At most one task runs `send_queue` at a time.
pub(super) struct NarinfoBatcher {
    link: Arc<MemberStoreLink>,
    queue: Mutex<LookupQueue>,
    requests: Arc<Semaphore>,
    narinfos: Mutex<ExpiringMap<PathKey, Arc<PathInfo>>>,
    /// Whether the member has been replying "retry later" to a query for over [`READ_TIME_MAX`]. Lookups then skip it.
    is_unreadable: AtomicBool,
}

#[derive(Default)]
struct LookupQueue {
    /// The open requests of clients bound the length of this queue.
    waiting: VecDeque<QueuedLookup>,
    is_sending: bool,
}

/// A lookup of a path, by cache and hash part. Dropping it gives its caller [`NoReply`].
struct QueuedLookup {
    key: PathKey,
    reply: oneshot::Sender<Option<Arc<PathInfo>>>,
}

/// The member has not said whether it has the path.
pub(super) struct NoReply;

impl NarinfoBatcher {
    pub(super) fn new(link: Arc<MemberStoreLink>) -> Arc<Self> {
        Arc::new(Self {
            link,
            queue: Mutex::default(),
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
            narinfos: Mutex::new(ExpiringMap::new(NARINFO_BOUNDS)),
            is_unreadable: AtomicBool::new(false),
        })
    }

    pub(super) fn remembered(&self, key: PathKey) -> Option<Arc<PathInfo>> {
        self.narinfos.lock().find(&key, Instant::now()).cloned()
    }

    pub(super) fn drop_expired(&self) {
        self.narinfos.lock().drop_expired(Instant::now());
    }

    /// Looks up a path, and waits for as long as the link makes progress, up to [`WAIT_MAX`]. This is cancel safe.
    pub(super) async fn look_up(
        self: &Arc<Self>,
        key: PathKey,
    ) -> Result<Option<Arc<PathInfo>>, NoReply> {
        let (reply, receiver) = oneshot::channel();
        {
            let mut queue = self.queue.lock();
            queue.waiting.push_back(QueuedLookup { key, reply });
            if !std::mem::replace(&mut queue.is_sending, true) {
                spawn(Arc::clone(self).send_queue());
            }
        }
        tokio::select! {
            biased;
            reply = timeout(WAIT_MAX, receiver) => reply.ok().and_then(Result::ok).ok_or(NoReply),
            () = self.link.until_silent() => Err(NoReply),
        }
    }

    async fn send_queue(self: Arc<Self>) {
        while let Ok(permit) = Arc::clone(&self.requests).acquire_owned().await
            && let Some((cache, batch)) = self.next_batch()
        {
            let request = spawn(Arc::clone(&self).send_batch(cache, batch, permit));
            // Overlapping requests save time if the round trip is long. Otherwise they only make the batches small.
            let round_trip = self.link.round_trip();
            let gather = if round_trip >= LONG_ROUND_TRIP {
                round_trip / REQUESTS_MAX as u32
            } else {
                GATHER_MAX
            };
            let _ = timeout(gather, request).await;
        }
    }

    /// Takes the oldest lookups of one cache, as a request names only one. `None` means that the sending task must end.
    fn next_batch(&self) -> Option<(CacheId, Vec<QueuedLookup>)> {
        let mut queue = self.queue.lock();
        let mut cache = None;
        let mut batch = Vec::new();
        for lookup in std::mem::take(&mut queue.waiting) {
            if lookup.reply.is_closed() || self.is_unreadable() {
                continue;
            }
            if let Some(info) = self.remembered(lookup.key) {
                let _ = lookup.reply.send(Some(info));
            } else if *cache.get_or_insert(lookup.key.0) == lookup.key.0 && batch.len() < HASHES_MAX
            {
                batch.push(lookup);
            } else {
                queue.waiting.push_back(lookup);
            }
        }
        queue.is_sending = cache.is_some();
        Some((cache?, batch))
    }

    async fn send_batch(
        self: Arc<Self>,
        cache: CacheId,
        batch: Vec<QueuedLookup>,
        permit: OwnedSemaphorePermit,
    ) {
        if let Some(paths) = self.request_paths(cache, &batch).await {
            let found: HashMap<_, _> = paths
                .into_iter()
                .map(|info| (*info.path.hash(), self.remember(cache, info)))
                .collect();
            for QueuedLookup { key, reply } in batch {
                let _ = reply.send(found.get(&key.1).cloned());
            }
        } else if !self.is_unreadable() && !self.link.is_silent() {
            // Each path is requested alone if the batch has failed, as when its reply would be too long.
            drop(permit);
            join_all(batch.into_iter().map(|lookup| self.send_single(lookup))).await;
        }
    }

    async fn request_paths(
        self: &Arc<Self>,
        cache: CacheId,
        batch: &[QueuedLookup],
    ) -> Option<Vec<PathInfo>> {
        let mut hashes: Vec<StorePathHash> = batch.iter().map(|lookup| lookup.key.1).collect();
        hashes.sort_unstable();
        hashes.dedup();
        let query = NixStoreQuery::Paths { cache, hashes };
        match self.link.send_until_ready(&query, READ_TIME_MAX).await {
            Some(NixStoreReply::Bytes(frame)) => decode_paths(&frame),
            Some(NixStoreReply::RetryLater)
                if !self.is_unreadable.swap(true, Ordering::Relaxed) =>
            {
                tracing::warn!(peer = %self.link.node, "a member cannot read its Nix store in time: it is skipped until it can");
                let batcher = Arc::clone(self);
                spawn(async move {
                    batcher.link.send_until_ready(&query, Duration::MAX).await;
                    batcher.is_unreadable.store(false, Ordering::Relaxed);
                });
                None
            }
            Some(_) | None => None,
        }
    }

    async fn send_single(&self, lookup: QueuedLookup) {
        let (cache, hash) = lookup.key;
        let info = match self.link.send(NixStoreQuery::Path { cache, hash }).await {
            Some(NixStoreReply::Bytes(json)) => serde_json::from_slice(&json).ok(),
            Some(_) => None,
            None => return,
        };
        let info = info.map(|info| self.remember(cache, info));
        let _ = lookup.reply.send(info);
    }

    fn remember(&self, cache: CacheId, info: PathInfo) -> Arc<PathInfo> {
        let key = (cache, *info.path.hash());
        let info = Arc::new(info);
        self.narinfos
            .lock()
            .insert(key, Arc::clone(&info), path_weight(&info), Instant::now());
        info
    }

    fn is_unreadable(&self) -> bool {
        self.is_unreadable.load(Ordering::Relaxed)
    }
}

/// The weight is in bytes. `ttl` is short, because the member may stop sharing or delete a path without notice.
const NARINFO_BOUNDS: MapLimits = MapLimits {
    ttl: Duration::from_secs(2),
    len_max: 2048,
    weight_max: 2 << 20,
};
const REQUESTS_MAX: usize = 4;
const LONG_ROUND_TRIP: Duration = Duration::from_millis(20);
/// Over a short round trip, lookups gather for the next batch until the last reply is in, but at most this long.
const GATHER_MAX: Duration = Duration::from_millis(100);
const READ_TIME_MAX: Duration = Duration::from_secs(17);
/// This is well below the five minutes after which Nix gives a request up.
const WAIT_MAX: Duration = Duration::from_mins(2);
