//! Downloads of NARs that this node lacks, from any source.
//!
//! A source describes a NAR as a [`RemoteNar`]. All requests for it share one download, and each
//! holds a [`Handle`]. A download has three steps:
//!
//! 1. The source's [`Transfer`](remote::Transfer) hands over blocks, which wait in the [`spool`].
//! 2. [`verify`] hashes them. Clients read meanwhile, but a [`Reader`](reader::Reader) holds the end
//!    back until the hash matches.
//! 3. [`keep`] stores the NAR and publishes its paths. No client waits for that.
//!
//! A NAR that is not to be kept, or for which there is no room, is *relayed*: its blocks stay in
//! memory until its one reader has taken them, and there is no third step.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use attic_store::Store;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::download::block::Buffers;
use crate::download::error::DownloadError;
use crate::download::handle::Handle;
use crate::download::keep::Storing;
use crate::download::remote::RemoteNar;
use crate::download::shared::{Download, Window};
use crate::download::spec::{Key, Purpose, Spec};
use crate::download::table::{Stats, Table};
use crate::download::verify::transfer_and_verify;
use crate::metrics::Origin;
use crate::sys::log::chain;
use crate::sys::task::{blocking, spawn};

pub(crate) mod block;
pub(crate) mod chunk_map;
pub(crate) mod error;
pub(crate) mod handle;
mod keep;
pub(crate) mod publish;
pub(crate) mod reader;
pub(crate) mod remote;
pub(crate) mod shared;
pub(crate) mod spec;
mod spool;
mod state;
pub(crate) mod table;
mod verify;

/// All downloads of a node.
pub(crate) struct Downloads {
    table: Mutex<Table>,
    buffers: Arc<Buffers>,
    storing: Storing,
    /// Bytes that relays may hold.
    relay_memory: Arc<Semaphore>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Downloads {
    /// `spool_dir` should be on the file system of the store.
    pub(crate) fn new(store: Store, spool_dir: PathBuf) -> Arc<Downloads> {
        let (buffers, stop) = (Buffers::new(store, spool_dir), CancellationToken::new());
        Arc::new(Downloads {
            table: Mutex::default(),
            buffers: Arc::new(buffers),
            storing: Storing::new(stop.clone()),
            relay_memory: Arc::new(Semaphore::new(RELAY_MEMORY_MAX)),
            tasks: TaskTracker::new(),
            stop,
        })
    }

    /// Starts or joins a download for a client. The NAR is kept if it can be, and else relayed.
    pub(crate) async fn for_client(
        self: &Arc<Self>,
        nar: Arc<dyn RemoteNar>,
    ) -> Result<Handle, DownloadError> {
        if self.can_keep(&nar.spec()).await {
            self.keep(nar, Purpose::Client)
        } else {
            self.relay(nar).await
        }
    }

    /// Whether a NAR is to be kept, and fits beside all others that are not stored yet.
    pub(crate) async fn can_keep(&self, spec: &Spec) -> bool {
        if spec.keep_as.is_none() {
            return false;
        }
        let len = {
            let table = self.table.lock();
            if table.find(&spec.key).is_some() {
                return true;
            }
            if table.len() >= UNSTORED_MAX {
                return false;
            }
            table.unstored_bytes().saturating_add(spec.stored_len())
        };
        let (buffers, nar) = (Arc::clone(&self.buffers), spec.key.nar);
        let has_room = blocking(move || buffers.has_room(&nar, len)).await;
        has_room.unwrap_or_else(|error| {
            tracing::error!(cause = chain(&error), "check the room for a NAR");
            false
        })
    }

    /// Starts or joins a download that ends with the path published. The caller checks for room.
    pub(crate) fn keep(
        self: &Arc<Self>,
        nar: Arc<dyn RemoteNar>,
        purpose: Purpose,
    ) -> Result<Handle, DownloadError> {
        let mut table = self.table.lock();
        let handle = match table.find(&nar.spec().key) {
            Some(download) if download.spec.contradicts(&nar.spec()) => {
                return Err(DownloadError::Conflict);
            }
            Some(download) => Handle::new(download, purpose),
            None => self.start(&mut table, &nar, purpose, None)?,
        };
        table.add_path(nar);
        self.storing.set_queue_len(table.len());
        Ok(handle)
    }

    /// Starts a download for one reader that is not stored. Waits for memory.
    pub(crate) async fn relay(
        self: &Arc<Self>,
        nar: Arc<dyn RemoteNar>,
    ) -> Result<Handle, DownloadError> {
        let window = Window::reserve(&self.relay_memory, &nar.spec()).await;
        self.start(&mut self.table.lock(), &nar, Purpose::Client, Some(window))
    }

    /// Joins a download that is under way or not stored yet.
    pub(crate) fn join(&self, key: &Key, purpose: Purpose) -> Option<Handle> {
        let table = self.table.lock();
        Some(Handle::new(table.find(key)?, purpose))
    }

    /// Like `join`, but does not keep the download running.
    pub(crate) fn find(&self, key: &Key) -> Option<Arc<Download>> {
        self.table.lock().find(key)
    }

    pub(crate) fn stats(&self, origin: Origin) -> Stats {
        self.table.lock().stats(origin)
    }

    /// Stores the verified NARs now, and waits for that, up to [`FLUSH_MAX`].
    pub(crate) async fn flush(&self) {
        let verified = self.table.lock().verified();
        verified.iter().for_each(|download| download.hurry());
        let stored = join_all(verified.iter().map(|download| download.stored()));
        // The NARs that are left can be downloaded again.
        let _ = timeout(FLUSH_MAX, stored).await;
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
        table: &mut Table,
        nar: &Arc<dyn RemoteNar>,
        purpose: Purpose,
        window: Option<Window>,
    ) -> Result<Handle, DownloadError> {
        if self.stop.is_cancelled() {
            return Err(DownloadError::Cancelled);
        }
        let download = Download::new(nar.spec(), &self.buffers, window);
        let download = Arc::new(download);
        table.insert(&download, purpose)?;
        let handle = Handle::new(Arc::clone(&download), purpose);
        let task = Task(Arc::clone(self), download);
        spawn(self.tasks.track_future(task.run(Arc::clone(nar))));
        Ok(handle)
    }
}

/// Takes one download through its steps.
struct Task(Arc<Downloads>, Arc<Download>);

impl Task {
    async fn run(self, nar: Arc<dyn RemoteNar>) {
        let Task(downloads, download) = &self;
        let verified = tokio::select! {
            verified = transfer_and_verify(download, nar.transfer()) => verified,
            () = self.abandoned() => Err(DownloadError::Cancelled),
            () = downloads.stop.cancelled() => Err(DownloadError::Cancelled),
        };
        downloads.table.lock().transfer_ended(download, &verified);
        download.set_verified(verified.clone());
        let nar = download.spec.key.nar;
        match verified {
            Ok(()) if download.is_relay() => {}
            Ok(()) => download.set_stored(self.keep().await.inspect_err(|error| {
                tracing::info!(%nar, cause = chain(error), "store downloaded NAR");
            })),
            Err(error) => {
                tracing::info!(%nar, cause = chain(&error), "download NAR");
                downloads.storing.salvage(download).await;
            }
        }
    }

    /// Waits until the download has had no handle for a while, and closes it to new ones.
    async fn abandoned(&self) {
        let Task(downloads, download) = self;
        loop {
            download.unused().await;
            if !download.is_relay() {
                sleep(download.spec.linger).await;
            }
            let mut table = downloads.table.lock();
            if download.is_unused() {
                return table.remove(download);
            }
        }
    }

    async fn keep(&self) -> Result<(), DownloadError> {
        let Task(downloads, download) = self;
        downloads.storing.store(download).await?;
        // Requests may add paths until the download has left the table.
        loop {
            let Some(nar) = downloads.table.lock().next_path(download) else {
                return Ok(());
            };
            let publication = downloads.stop.run_until_cancelled(nar.publication()).await;
            if let Some(publication) = publication.ok_or(DownloadError::Cancelled)? {
                publication.publish().await;
            }
        }
    }
}

impl Drop for Task {
    /// Also after a panic, no handle may wait for a task that is gone.
    fn drop(&mut self) {
        let Task(downloads, download) = self;
        let mut table = downloads.table.lock();
        table.task_ended(download);
        downloads.storing.set_queue_len(table.len());
        download.set_verified(Err(DownloadError::Cancelled));
        download.set_stored(Err(DownloadError::Cancelled));
    }
}

/// With more downloads than this that are not stored yet, further NARs are relayed.
const UNSTORED_MAX: usize = 8192;
const RELAY_MEMORY_MAX: usize = 128 << 20;
/// A stop must end before the service manager kills the node.
const FLUSH_MAX: Duration = Duration::from_secs(4);
