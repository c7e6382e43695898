//! Downloads and stores an upstream's path after a pushing client has looked it up. `nix copy --to` sends nothing for
//! a path whose narinfo the cache serves, even from an upstream, so the cache would otherwise never store it.

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_store::StorePathHash;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::caches::Cache;
use crate::fetch::resolve::{PathResolver, RemotePath};
use crate::sys::task::spawn;

/// A bounded queue of these background downloads.
pub(crate) struct UpstreamCopyQueue {
    resolver: Arc<PathResolver>,
    /// Running and queued downloads, by the cache's `serial` and the path.
    pending: Mutex<BTreeSet<(u32, StorePathHash)>>,
    permits: Semaphore,
}

impl UpstreamCopyQueue {
    pub(crate) fn new(resolver: Arc<PathResolver>) -> Self {
        Self {
            resolver,
            pending: Mutex::default(),
            permits: Semaphore::new(RUNNING_MAX),
        }
    }

    /// Queues a download. Does nothing if the queue is full, as the upstream still has the path.
    pub(crate) fn start(self: &Arc<Self>, cache: &Cache, path: RemotePath) {
        let key = (cache.serial, *path.info.path.hash());
        let mut pending = self.pending.lock();
        if pending.len() >= QUEUE_MAX || !pending.insert(key) {
            return;
        }
        drop(pending);
        let downloads = Arc::clone(self);
        let cache = cache.name.clone();
        spawn(async move {
            let _permit = downloads.permits.acquire().await;
            let name = path.info.path.clone();
            if downloads.resolver.store_path(path).await.is_none() {
                tracing::info!(path = %name, %cache, "a path that a pusher asked for is not kept");
            }
            downloads.pending.lock().remove(&key);
        });
    }
}

const RUNNING_MAX: usize = 8;
/// The queue has space for the closures of a few systems.
const QUEUE_MAX: usize = 16 << 10;
