//! The state of the HTTP server: the services behind it, and its limits.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use attic_store::{BLOCK_LEN, StorePathHash};
use tokio::sync::Semaphore;

use crate::api::diagnosis::MissReason;
use crate::caches::Cache;
use crate::http::host::AllowedHosts;
use crate::http::refused::FullDiskRefusals;
use crate::local_node::LocalNode;
use crate::metrics::{Origin, Route};
use crate::service::Services;

pub(crate) struct HttpServer {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) services: Arc<Services>,
    pub(crate) hosts: AllowedHosts,
    /// One permit per large request body being received.
    pub(crate) uploads: Semaphore,
    /// One permit per narinfo upload, so that narinfos do not queue behind NARs.
    pub(crate) narinfo_uploads: Semaphore,
    pub(crate) recent_refusals: FullDiskRefusals,
    /// One permit per NAR body that reads ahead of its socket.
    pub(crate) read_ahead: Arc<Semaphore>,
    pub(crate) nar_bodies: AtomicUsize,
    /// One permit per commit of a push, as each reads and hashes entire NARs.
    pub(crate) commits: Semaphore,
    /// One permit per NAR body being recompressed.
    pub(crate) recompressions: Arc<Semaphore>,
    /// One permit per request that reads chunks to check a pushing client's proofs that it has them.
    pub(crate) proofs: Semaphore,
}

impl HttpServer {
    pub(crate) fn new(services: &Arc<Services>) -> Arc<Self> {
        let config = &services.local.config;
        Arc::new(Self {
            local: Arc::clone(&services.local),
            services: Arc::clone(services),
            hosts: AllowedHosts(config.http.allowed_host_names()),
            uploads: Semaphore::new(config.push.uploads_max),
            narinfo_uploads: Semaphore::new(NARINFO_UPLOADS_MAX),
            recent_refusals: FullDiskRefusals::new(),
            read_ahead: Arc::new(Semaphore::new(READ_AHEAD_MAX)),
            nar_bodies: AtomicUsize::new(0),
            commits: Semaphore::new(config.store.threads),
            recompressions: Arc::new(Semaphore::new(RECOMPRESSIONS_MAX)),
            proofs: Semaphore::new(config.store.threads),
        })
    }

    /// Counts and logs a 404.
    pub(crate) fn record_miss(
        &self,
        route: Route,
        cache: &Cache,
        path: Option<StorePathHash>,
        reason: MissReason,
    ) {
        self.local.metrics.misses(reason).inc();
        let public_path = || {
            if self.local.privacy.may_name_paths(cache) {
                path.map(tracing::field::display)
            } else {
                None
            }
        };
        tracing::debug!(route = route.name(), cache = %cache.name, path = public_path(), reason = MissReason::NAMES[reason as usize], "miss");
    }

    /// Returns how many bytes a NAR response may read from the store as its next block. The length shrinks with the
    /// number of responses in flight, so that thousands of stalled clients occupy little memory.
    pub(crate) fn block_len(&self) -> usize {
        let bodies = self.nar_bodies.load(Ordering::Relaxed).max(1);
        (BLOCK_BUDGET_BYTES / bodies).clamp(BLOCK_LEN_MIN, BLOCK_LEN)
    }

    pub(super) fn count_sent(&self, origin: Origin, block: &[u8]) {
        self.local.metrics.sent(origin).inc_by(block.len() as u64);
        self.local.metrics.nar_sent.inc_by(block.len() as u64);
    }
}

/// This many bodies may read a block ahead of their socket. Others read only when the socket is ready.
const READ_AHEAD_MAX: usize = 32;
/// The maximum concurrent recompressions. Each takes up to 10 MB for as long as its client reads.
const RECOMPRESSIONS_MAX: usize = 32;
/// The memory for the blocks of all bodies together, though each block has at least one chunk.
const BLOCK_BUDGET_BYTES: usize = 32 << 20;
/// Shorter blocks would save nothing, because a block has at least one chunk, and a chunk is about this long.
const BLOCK_LEN_MIN: usize = 64 << 10;
/// This many narinfos, of at most a MiB each, are read and published at once.
const NARINFO_UPLOADS_MAX: usize = 64;
