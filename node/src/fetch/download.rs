//! Downloads the NARs that this node does not have, from any source.
//!
//! A source describes a NAR as a [`RemoteNar`]. All requests for it share one [`active`] download in the [`table`], and
//! each has a [`DownloadHandle`]. A download has three steps:
//!
//! 1. The source's [`NarTransfer`](remote::NarTransfer) delivers [`block`]s to the [`spool`].
//! 2. [`verify`] checks the blocks. Clients read meanwhile, but a [`DownloadReader`](reader::DownloadReader) withholds
//!    the end until the complete NAR is verified.
//! 3. If `keep_as` names a cache and a path, the [`store_queue`] stores the NAR and [`publish`] adds its paths to their
//!    caches. No client waits for that. The node of a CI job takes this step [only on request](Downloads::set_ci_job),
//!    so `is_kept`, which means that the NAR is stored unasked, is false there.
//!
//! A *pass-through* skips the spool and the third step: its blocks stay in memory until its only reader has taken them.
//! It is slower, and serves NARs for which there is no disk space, and large NARs from members that have no `keep_as`.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use attic_p2p::fetch::NO_SOURCE_AFTER;
use attic_p2p::link::{OUTAGE_MAX, PeerLink, Reachability};
use attic_store::{Store, StorePathHash};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::cluster::network::reachability::PROBE_AFTER;
use crate::fetch::download::active::{Download, PassThroughWindow};
use crate::fetch::download::block::SharedBlockStorage;
use crate::fetch::download::error::DownloadError;
use crate::fetch::download::handle::DownloadHandle;
use crate::fetch::download::publish::ReplicaBatcher;
use crate::fetch::download::remote::RemoteNar;
use crate::fetch::download::spec::{DownloadKey, DownloadPurpose, DownloadSpec, WithheldBytes};
use crate::fetch::download::store_queue::StoreQueue;
use crate::fetch::download::table::{DownloadStats, DownloadTable};
use crate::fetch::download::verify::{PassedNarCheck, transfer_and_verify};
use crate::metrics::Origin;
use crate::sys::log::chain;
use crate::sys::task::{blocking, spawn};

pub(crate) mod active;
pub(crate) mod block;
pub(crate) mod chunk_map;
pub(crate) mod error;
pub(crate) mod handle;
pub(crate) mod progress;
pub(crate) mod publish;
pub(crate) mod reader;
pub(crate) mod remote;
pub(crate) mod spec;
mod spool;
mod state;
mod store_queue;
pub(crate) mod table;
mod verify;

/// Starts, shares and stops all downloads of a node. The resolver, the prefetcher and the copy jobs call it.
///
/// At most one spooled download exists for each [`DownloadKey`]. Every download runs in its own task, and `shutdown`
/// waits for these tasks.
pub(crate) struct Downloads {
    table: Mutex<DownloadTable>,
    storage: Arc<SharedBlockStorage>,
    store_queue: StoreQueue,
    /// Limits concurrent publications. Each may block a pool thread on the log's writer, which needs a free one itself.
    publish_permits: Semaphore,
    replicas: ReplicaBatcher,
    /// Limits the memory of all pass-throughs together, with one permit for each byte.
    pass_through_memory: Arc<Semaphore>,
    /// Wakes the clients that wait because their source has too many transfers.
    transfer_ended: Notify,
    tasks: TaskTracker,
    is_closing: AtomicBool,
    stop: CancellationToken,
}

/// A counter that changes whenever a download leaves the spool, and so may have reached the store.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct SpoolGeneration(u64);

impl Downloads {
    /// `spool_dir` should be on the file system of the store.
    pub(crate) fn new(store: Store, spool_dir: PathBuf) -> Arc<Self> {
        let storage = SharedBlockStorage::new(store, spool_dir);
        let stop = CancellationToken::new();
        Arc::new(Self {
            table: Mutex::default(),
            storage: Arc::new(storage),
            store_queue: StoreQueue::new(stop.clone()),
            publish_permits: Semaphore::new(PUBLISHING_MAX),
            replicas: ReplicaBatcher::new(),
            pass_through_memory: Arc::new(Semaphore::new(PASS_THROUGH_MEMORY_MAX)),
            transfer_ended: Notify::new(),
            tasks: TaskTracker::new(),
            is_closing: AtomicBool::new(false),
            stop,
        })
    }

    pub(crate) fn store(&self) -> &Store {
        &self.storage.store
    }

    /// Sets whether this is a CI job's node. Such a node stores a NAR only if a caller waits for it to be stored.
    pub(crate) fn set_ci_job(&self, is_ci_job: bool) {
        self.storage.is_ci_job.store(is_ci_job, Ordering::Relaxed);
    }

    /// Starts or joins a download for a client. This waits while the node is busy, so the caller needs a deadline.
    /// It is cancel safe.
    pub(crate) async fn start_for_client(
        self: &Arc<Self>,
        nar: Arc<dyn RemoteNar>,
    ) -> Result<DownloadHandle, DownloadError> {
        loop {
            match self.spool_or_pass_through(Arc::clone(&nar)).await {
                Err(DownloadError::TooMany) => self.until_may_start(&nar.spec().key).await,
                started => return started,
            }
        }
    }

    /// Waits until the download can be joined, or its source can take another transfer. This is cancel safe.
    pub(crate) async fn until_may_start(&self, key: &DownloadKey) {
        loop {
            let ended = self.transfer_ended.notified();
            if self.table.lock().may_start(key) {
                return;
            }
            ended.await;
        }
    }

    async fn spool_or_pass_through(
        self: &Arc<Self>,
        nar: Arc<dyn RemoteNar>,
    ) -> Result<DownloadHandle, DownloadError> {
        let spec = nar.spec();
        // The spool is needed if the NAR may be stored, or if clients may read it only once verified. An upstream's
        // file cannot be resumed, so a client that repeats its request has to be able to join the same download.
        let needs_spool = spec.keep_as.is_some()
            || spec.withheld == WithheldBytes::Everything
            || spec.key.origin == Origin::Upstream;
        if needs_spool && self.has_space(&spec).await {
            self.start_spooled(nar, DownloadPurpose::Client)
        } else {
            self.start_pass_through(nar).await
        }
    }

    /// Returns whether storing the NAR could be requested now: it has `keep_as`, and fits into the spool and the store.
    pub(crate) async fn can_keep(&self, spec: &DownloadSpec) -> bool {
        spec.keep_as.is_some() && self.has_space_with_spooled(spec).await
    }

    /// Returns whether a NAR can be spooled for a client. It needs space in the store too only if it is stored unasked.
    pub(crate) async fn has_space(&self, spec: &DownloadSpec) -> bool {
        let mut spec = *spec;
        if !self.storage.is_kept(&spec) {
            spec.keep_as = None;
        }
        self.has_space_with_spooled(&spec).await
    }

    /// Returns whether the NAR is in the spool already, or fits on the disk together with all NARs that are.
    async fn has_space_with_spooled(&self, spec: &DownloadSpec) -> bool {
        let len = {
            let table = self.table.lock();
            if table.find(&spec.key).is_some() {
                return true;
            }
            if table.len() >= SPOOLED_MAX {
                return false;
            }
            table.spooled_bytes().saturating_add(spec.stored_len())
        };
        self.has_space_for(spec, len).await
    }

    /// Returns whether a NAR could be kept if the spool were empty.
    pub(crate) async fn can_keep_when_idle(&self, spec: &DownloadSpec) -> bool {
        spec.keep_as.is_some() && self.has_space_for(spec, spec.stored_len()).await
    }

    async fn has_space_for(&self, spec: &DownloadSpec, len: u64) -> bool {
        let storage = Arc::clone(&self.storage);
        let spec = *spec;
        let has_space = blocking(move || storage.has_space(&spec, len)).await;
        has_space.unwrap_or_else(|error| {
            tracing::error!(cause = chain(&error), "check the room for a NAR");
            false
        })
    }

    /// Starts or joins a download into the spool. The caller must have checked that there is space.
    pub(crate) fn start_spooled(
        self: &Arc<Self>,
        nar: Arc<dyn RemoteNar>,
        purpose: DownloadPurpose,
    ) -> Result<DownloadHandle, DownloadError> {
        let mut table = self.table.lock();
        let handle = match table.find(&nar.spec().key) {
            Some(download) if download.spec.contradicts(&nar.spec()) => {
                return Err(DownloadError::Conflict);
            }
            Some(download) => DownloadHandle::new(download, purpose),
            None => self.start(&mut table, &nar, purpose, None)?,
        };
        table.add_path(nar);
        self.store_queue.set_queue_len(table.len());
        Ok(handle)
    }

    /// Starts a download that has one reader and is not stored. This waits until memory is free.
    pub(crate) async fn start_pass_through(
        self: &Arc<Self>,
        nar: Arc<dyn RemoteNar>,
    ) -> Result<DownloadHandle, DownloadError> {
        let window = PassThroughWindow::reserve(&self.pass_through_memory, &nar.spec()).await;
        let mut table = self.table.lock();
        self.start(&mut table, &nar, DownloadPurpose::Client, Some(window))
    }

    /// Joins a download that is under way or not stored yet.
    pub(crate) fn join(
        &self,
        key: &DownloadKey,
        purpose: DownloadPurpose,
    ) -> Option<DownloadHandle> {
        let table = self.table.lock();
        Some(DownloadHandle::new(table.find(key)?, purpose))
    }

    /// Finds a download like `join`, but does not keep it running.
    pub(crate) fn find(&self, key: &DownloadKey) -> Option<Arc<Download>> {
        self.table.lock().find(key)
    }

    pub(crate) fn stats(&self, origin: Origin) -> DownloadStats {
        self.table.lock().stats(origin)
    }

    /// Stores the verified NARs of the selected paths now, and waits for that for up to [`FLUSH_MAX`].
    pub(crate) async fn flush(&self, is_selected: impl Fn(&StorePathHash) -> bool) {
        let is_selected_spec =
            |spec: &DownloadSpec| spec.keep_as.is_some_and(|(_, path)| is_selected(&path));
        self.store_verified(is_selected_spec, FLUSH_MAX).await;
    }

    /// Returns whether there is any NAR for [`flush`](Self::flush) to store.
    pub(crate) fn has_unstored(&self, is_selected: impl Fn(&DownloadSpec) -> bool) -> bool {
        !self.unstored(is_selected).is_empty()
    }

    fn unstored(&self, is_selected: impl Fn(&DownloadSpec) -> bool) -> Vec<Arc<Download>> {
        let table = self.table.lock();
        table.waiting_to_be_stored(|spec| self.storage.is_kept(spec) && is_selected(spec))
    }

    /// Callers take the generation before a lookup in the store, and pass it to [`Downloads::may_be_stored_since`].
    pub(crate) fn generation(&self) -> SpoolGeneration {
        SpoolGeneration(self.table.lock().ended_count)
    }

    /// Stores the selected NARs that are verified, and returns whether a second lookup in the store may succeed.
    /// Call this before reporting a miss, because a NAR that was already delivered may still wait in the spool.
    pub(crate) async fn may_be_stored_since(
        &self,
        generation: SpoolGeneration,
        is_selected: impl Fn(&DownloadSpec) -> bool,
    ) -> bool {
        self.store_verified(is_selected, STORE_FOR_CLIENT_MAX).await;
        self.generation() != generation
    }

    async fn store_verified(
        &self,
        is_selected: impl Fn(&DownloadSpec) -> bool,
        wait_max: Duration,
    ) {
        let verified = self.unstored(is_selected);
        for download in &verified {
            download.request_storing();
        }
        let stored = join_all(verified.iter().map(|download| download.until_stored()));
        // A timeout is harmless, because the remaining NARs can be downloaded again.
        let _ = timeout(wait_max, stored).await;
    }

    /// Begins the node's shutdown, which does not wait for downloads that receive nothing.
    pub(crate) fn close(&self) {
        self.is_closing.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Relaxed)
    }

    /// Ends all downloads without waiting. Handles get [`DownloadError::Cancelled`].
    pub(crate) fn cancel(&self) {
        self.stop.cancel();
    }

    /// Ends all downloads, and waits until none writes to the store.
    pub(crate) async fn shutdown(&self) {
        self.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }

    fn start(
        self: &Arc<Self>,
        table: &mut DownloadTable,
        nar: &Arc<dyn RemoteNar>,
        purpose: DownloadPurpose,
        window: Option<PassThroughWindow>,
    ) -> Result<DownloadHandle, DownloadError> {
        if self.stop.is_cancelled() {
            return Err(DownloadError::Cancelled);
        }
        let download = Download::new(nar.spec(), &self.storage, window);
        let download = Arc::new(download);
        table.insert(&download, purpose)?;
        let handle = DownloadHandle::new(Arc::clone(&download), purpose);
        let task = DownloadTask(Arc::clone(self), download);
        spawn(self.tasks.track_future(task.run(Arc::clone(nar))));
        Ok(handle)
    }
}

/// The task that transfers, verifies, stores and publishes one download.
struct DownloadTask(Arc<Downloads>, Arc<Download>);

impl DownloadTask {
    async fn run(self, source: Arc<dyn RemoteNar>) {
        let Self(downloads, download) = &self;
        let outcome = tokio::select! {
            outcome = transfer_and_verify(download, &source) => outcome,
            error = self.watch_progress(&*source) => Err(error),
            () = self.until_abandoned() => Err(DownloadError::Cancelled),
            () = downloads.stop.cancelled() => Err(DownloadError::Cancelled),
        };
        let verified = outcome.as_ref().map(|_| ()).map_err(DownloadError::clone);
        downloads.table.lock().transfer_ended(download, &verified);
        downloads.transfer_ended.notify_waiters();
        download.set_verified(verified);
        let nar = download.spec.key.nar;
        match outcome {
            Ok(_) if download.is_pass_through() => {}
            Ok(verified) => {
                if !download.is_kept() && !self.wait_for_store_request().await {
                    return;
                }
                let stored = self.store_and_publish(source, verified).await;
                if let Err(error) = &stored {
                    tracing::info!(%nar, cause = chain(error), "store downloaded NAR");
                }
                download.set_stored(stored);
            }
            Err(error) => {
                // Cancellations are not logged. They are routine when two sources race for a NAR and one loses.
                if !matches!(error, DownloadError::Cancelled) {
                    tracing::info!(%nar, cause = chain(&error), "download NAR");
                }
                // The chunks that did arrive are stored, so that the next attempt need not fetch them.
                downloads.store_queue.salvage(download).await;
            }
        }
    }

    /// Keeps the download's clock, and probes the source whenever nothing arrives. Returns if a client has waited too
    /// long, or if nothing arrives while the node stops. Rounds are counted, so that a pause of this process is not.
    async fn watch_progress(&self, source: &dyn RemoteNar) -> DownloadError {
        let Self(downloads, download) = self;
        let mut idle_time = Duration::ZERO;
        let mut waited = Duration::ZERO;
        while !downloads.is_closing() || idle_time < IDLE_AT_SHUTDOWN_MAX {
            let since = Instant::now();
            let received = download.wire_bytes.load(Ordering::Relaxed);
            sleep(PROBE_AFTER).await;
            if download.wire_bytes.load(Ordering::Relaxed) != received {
                download.progress.record();
                idle_time = Duration::ZERO;
                waited = Duration::ZERO;
                continue;
            }
            idle_time += PROBE_AFTER;
            source.probe();
            let senders = source.links();
            if received > 0 && download.has_client() {
                for link in &senders {
                    link.record_interruption();
                }
            }
            let is_queued = download.state.borrow().is_queued;
            if is_queued || senders.iter().any(|link| link.has_worked_since(since)) {
                download.progress.record();
            }
            let is_awaited = download.state.borrow().keeps_client_waiting();
            if !is_awaited || download.progress.last() > Some(since) {
                waited = Duration::ZERO;
                continue;
            }
            waited += PROBE_AFTER;
            if wait_max(&senders).is_some_and(|max| waited >= max) {
                for link in senders {
                    link.record_undelivered(waited);
                }
                let seconds = waited.as_secs();
                return DownloadError::unavailable(format!("nothing has arrived for {seconds} s"));
            }
        }
        DownloadError::Cancelled
    }

    /// Waits until a caller requests storing, which sets `is_urgent` and needs `keep_as`. Returns false if none does.
    async fn wait_for_store_request(&self) -> bool {
        let Self(downloads, download) = self;
        let requested = download.until(|state| state.is_urgent.then_some(()));
        tokio::select! {
            () = requested, if download.spec.keep_as.is_some() => true,
            () = self.until_abandoned() => false,
            () = downloads.stop.cancelled() => false,
        }
    }

    /// Waits until no handle is open and a disconnected client has had time to return, then closes it to new handles.
    async fn until_abandoned(&self) {
        let Self(downloads, download) = self;
        loop {
            let handles_opened = download.until_unused().await;
            if download.may_reader_return() {
                sleep(download.spec.linger).await;
            }
            let mut table = downloads.table.lock();
            // This counts all handles ever opened, so it is unchanged only if nobody has joined in the meantime.
            if download.handles_opened() == handles_opened {
                return table.remove(download);
            }
        }
    }

    async fn store_and_publish(
        &self,
        source: Arc<dyn RemoteNar>,
        verified: PassedNarCheck,
    ) -> Result<(), DownloadError> {
        let Self(downloads, download) = self;
        let queue = &downloads.store_queue;
        queue.store(download, source, verified).await?;
        // Requests may add paths until the download has left the table.
        loop {
            let Some(nar) = downloads.table.lock().next_path(download) else {
                return Ok(());
            };
            let publication = downloads.stop.run_until_cancelled(nar.publication()).await;
            if let Some(publication) = publication.ok_or(DownloadError::Cancelled)? {
                let permit = downloads.publish_permits.acquire();
                let permit = downloads.stop.run_until_cancelled(permit);
                let _permit = permit.await.ok_or(DownloadError::Cancelled)?;
                publication.publish(&downloads.replicas).await;
            }
        }
    }
}

impl Drop for DownloadTask {
    /// Ends the download even after a panic, so that no handle waits for a task that is gone.
    fn drop(&mut self) {
        let Self(downloads, download) = self;
        let mut table = downloads.table.lock();
        table.on_task_ended(download);
        downloads.transfer_ended.notify_waiters();
        downloads.store_queue.set_queue_len(table.len());
        download.set_verified(Err(DownloadError::Cancelled));
        download.set_stored(Err(DownloadError::Cancelled));
    }
}

/// Returns how long a client waits for the next bytes from these senders, or `None` for no limit.
fn wait_max(senders: &[PeerLink]) -> Option<Duration> {
    let is_awaited = |link: &PeerLink| {
        !link.has_failed_to_deliver() && link.reachability() != Reachability::GivenUp
    };
    if senders.is_empty() {
        None
    } else if senders.iter().any(PeerLink::has_failed_to_deliver) && !senders.iter().any(is_awaited)
    {
        Some(NO_SOURCE_AFTER)
    } else {
        Some(CLIENT_WAIT_MAX)
    }
}

/// With more downloads than this in the spool, further NARs are passed through.
const SPOOLED_MAX: usize = 8192;
const PUBLISHING_MAX: usize = 32;
const PASS_THROUGH_MEMORY_MAX: usize = 128 << 20;
/// A flush is part of stopping the node, which must be over before the service manager kills it.
const FLUSH_MAX: Duration = Duration::from_secs(4);
/// How long a lookup waits for a NAR to be stored. Nix waits five minutes, but would remember a miss for an hour.
const STORE_FOR_CLIENT_MAX: Duration = Duration::from_secs(60);
/// This elapses just before a transfer's own timeout, which would not record who has failed to deliver.
pub(crate) const CLIENT_WAIT_MAX: Duration = OUTAGE_MAX.saturating_sub(Duration::from_secs(1));
const IDLE_AT_SHUTDOWN_MAX: Duration = Duration::from_secs(2);
