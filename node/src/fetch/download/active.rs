//! One running download of a NAR: the state that its transfer, its readers and the task that stores it share.
//!
//! The NAR's blocks arrive in order, or as chunks in any order if its [`ChunkMap`] is known. Readers may begin before
//! the NAR's hash is verified. So that nobody receives a complete wrong NAR, some bytes are withheld until then
//! (`WithheldBytes`).

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use attic_p2p::ids::NodeId;
use attic_p2p::peer_stats::DownloadUrgency;
use attic_p2p::wire::HeldSections;
use attic_store::{Lease, Store};
use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use crate::fetch::download::block::{Block, ReceivedBlock, SharedBlockStorage};
use crate::fetch::download::chunk_map::ChunkMap;
use crate::fetch::download::error::DownloadError;
use crate::fetch::download::progress::ProgressClock;
use crate::fetch::download::spec::{DownloadPurpose, DownloadSpec, NarEncoding, WithheldBytes};
use crate::fetch::download::spool::Spool;
use crate::fetch::download::state::DownloadState;

/// The shared state of one download. The transfer adds blocks, while clients and other members read them.
///
/// All progress is published through one watch channel. The outcomes of verifying and storing are each set once.
pub(crate) struct Download {
    pub(crate) spec: DownloadSpec,
    /// Protects the chunks and the NAR from the store's garbage collection while the download is referenced.
    pub(crate) lease: Lease,
    /// Counts the bytes that have arrived, as they were transferred (usually compressed).
    pub(crate) wire_bytes: Arc<AtomicU64>,
    /// Counts the uncompressed bytes of the NAR that are available, in whatever order.
    pub(crate) nar_bytes: Arc<AtomicU64>,
    pub(crate) progress: ProgressClock,
    pub(super) storage: Arc<SharedBlockStorage>,
    spool: Arc<Spool>,
    window: Option<PassThroughWindow>,
    chunk_map: OnceLock<Arc<ChunkMap>>,
    pub(super) state: watch::Sender<DownloadState>,
}

/// The memory that a pass-through has reserved, one permit per byte. If all is withheld, the entire NAR must fit.
pub(super) struct PassThroughWindow(OwnedSemaphorePermit);

impl PassThroughWindow {
    pub(super) async fn reserve(memory: &Arc<Semaphore>, spec: &DownloadSpec) -> Self {
        let len = match spec.withheld {
            WithheldBytes::Everything => spec.nar_size,
            WithheldBytes::NarEnd | WithheldBytes::RangeEnd => spec.nar_size.min(WINDOW_LEN),
        };
        let permit = Arc::clone(memory).acquire_many_owned(len as u32).await;
        Self(permit.expect("the semaphore stays open"))
    }
}

/// Signals each change of a download.
pub(crate) struct DownloadChangeWatcher(watch::Receiver<DownloadState>);

impl DownloadChangeWatcher {
    /// Waits for the next change. This is cancel safe.
    pub(crate) async fn next(&mut self) {
        // The sender lives as long as the download, which the caller has.
        let _ = self.0.changed().await;
    }
}

/// The source's transfer calls these methods.
impl Download {
    pub(crate) fn store(&self) -> &Store {
        &self.storage.store
    }

    pub(crate) fn is_pass_through(&self) -> bool {
        self.window.is_some()
    }

    /// Returns whether the NAR goes into the store even if no caller requests that.
    pub(crate) fn is_kept(&self) -> bool {
        !self.is_pass_through() && self.storage.is_kept(&self.spec)
    }

    /// Returns whether the NAR is too small to be worth the spool, another thread or a delta against a similar NAR.
    pub(crate) fn is_tiny(&self) -> bool {
        self.spec.nar_size <= TINY_LEN_MAX
    }

    /// Writes received bytes to the spool, which blocks on the disk. A pass-through or a tiny NAR stays in memory.
    pub(crate) fn make_block(&self, received: ReceivedBlock<'_>) -> Result<Block, DownloadError> {
        if self.is_pass_through() || self.is_tiny() {
            Ok(self.storage.keep_in_memory(received))
        } else {
            self.storage.write_to_spool(&self.spool, received)
        }
    }

    /// Adds the next block of a NAR that arrives in order. Waits while the window is full.
    pub(crate) async fn append(&self, block: Block) {
        if let Some(PassThroughWindow(permit)) = &self.window {
            let len = permit.num_permits() as u64;
            self.until(|state| (state.buffered_len() < len).then_some(()))
                .await;
        }
        self.update(|state| state.append(block));
    }

    /// Prepares for chunks that arrive in any order. A transfer calls this once.
    pub(crate) fn set_chunk_map(&self, map: Arc<ChunkMap>) {
        self.update(|state| state.create_slots(&map));
        self.chunk_map.get_or_init(|| map);
    }

    pub(crate) fn put_chunks(
        &self,
        map: &ChunkMap,
        blocks: impl IntoIterator<Item = (u32, Block)>,
    ) {
        self.update(|state| {
            for (chunk, block) in blocks {
                self.nar_bytes
                    .fetch_add(block.plain_len.into(), Ordering::Relaxed);
                state.put(map, chunk, block);
            }
        });
    }

    /// Lets readers begin. The transfer calls this when every chunk has arrived or has a source.
    pub(crate) fn set_available(&self) {
        self.state
            .send_if_modified(|state| !std::mem::replace(&mut state.is_available, true));
    }

    /// Records whether a source is busy sending chunks, even of another NAR. Readers then do not give up over a delay.
    pub(crate) fn set_queued(&self, is_queued: bool) {
        self.state.send_if_modified(|state| {
            std::mem::replace(&mut state.is_queued, is_queued) != is_queued
        });
    }

    pub(crate) fn set_replaceable(&self, is_replaceable: bool) {
        self.state.send_if_modified(|state| {
            std::mem::replace(&mut state.is_replaceable, is_replaceable) != is_replaceable
        });
    }

    pub(crate) fn is_available(&self) -> bool {
        self.state.borrow().is_available
    }

    /// Withholds all bytes until the NAR is verified, so that wrong ones can still be replaced. `restart` undoes this.
    pub(crate) fn withhold_everything(&self) {
        self.update(|state| state.withheld = WithheldBytes::Everything);
    }

    /// Lets readers begin before the NAR is verified. `restart` undoes this.
    pub(crate) fn withhold_only_the_end(&self) {
        self.update(|state| state.withheld = WithheldBytes::RangeEnd);
    }

    pub(crate) fn changes(&self) -> DownloadChangeWatcher {
        DownloadChangeWatcher(self.state.subscribe())
    }

    /// Returns the index of the chunk that should be fetched first.
    pub(crate) fn first_needed_chunk(&self) -> u32 {
        self.state.borrow().first_needed_chunk() as u32
    }

    /// Returns the priority of the most urgent handle. `Copy`, for background copies, is the lowest.
    pub(crate) fn urgency(&self) -> DownloadUrgency {
        let state = self.state.borrow();
        match state.handles.iter().map(|purpose| purpose.urgency()).min() {
            Some(DownloadUrgency::Client) if state.is_replaceable => DownloadUrgency::Replaceable,
            urgency => urgency.unwrap_or(DownloadUrgency::Copy),
        }
    }

    pub(crate) fn take_requesters(&self) -> Vec<NodeId> {
        self.update_silently(|state| std::mem::take(&mut state.requesters))
    }
}

/// These methods serve the NAR to peers before it is stored, and let callers wait for it to be stored.
impl Download {
    pub(crate) fn chunk_map(&self) -> Option<&Arc<ChunkMap>> {
        self.chunk_map.get()
    }

    /// Returns which sections have arrived, and so can be served to peers.
    pub(crate) fn available_sections(&self) -> HeldSections {
        match &self.state.borrow().sections {
            Some(sections) if sections.is_full() => HeldSections::Complete,
            Some(sections) => HeldSections::Partial(sections.clone()),
            None => HeldSections::Nothing,
        }
    }

    /// Returns the zstd frame of the chunk at this position, if it has arrived. This blocks on the disk.
    pub(crate) fn frame(&self, chunk: u32) -> Result<Option<Bytes>, DownloadError> {
        let block = self.state.borrow().block(chunk as usize).cloned();
        let frame = block.map(|block| self.storage.read(&block, NarEncoding::Frames));
        frame.transpose()
    }

    /// Tells the transfer about a peer that downloads the same NAR, and so may have chunks of it.
    pub(crate) fn add_requester(&self, node: NodeId) {
        self.state
            .send_if_modified(|DownloadState { requesters, .. }| {
                let is_new = requesters.len() < REQUESTERS_MAX && !requesters.contains(&node);
                if is_new {
                    requesters.push(node);
                }
                is_new
            });
    }

    pub(crate) fn has_client(&self) -> bool {
        self.state.borrow().has_client()
    }

    /// Requests that the NAR be stored as soon as it is verified, even while clients are busy.
    pub(crate) fn request_storing(&self) {
        self.update(|state| state.is_urgent = true);
    }

    /// Waits until the NAR is stored and its paths are published. This is cancel safe.
    pub(crate) async fn until_stored(&self) -> Result<(), DownloadError> {
        self.request_storing();
        self.until_verified().await?;
        self.until(|state| state.stored.clone()).await
    }
}

/// The download table, the download's task and the readers call these methods.
impl Download {
    pub(super) fn new(
        spec: DownloadSpec,
        storage: &Arc<SharedBlockStorage>,
        window: Option<PassThroughWindow>,
    ) -> Self {
        Self {
            lease: storage.store.lease(),
            wire_bytes: Arc::default(),
            nar_bytes: Arc::default(),
            progress: ProgressClock::default(),
            storage: Arc::clone(storage),
            spool: storage.spool_for(&spec),
            chunk_map: OnceLock::new(),
            state: watch::Sender::new(DownloadState::new(spec.withheld, window.is_some())),
            window,
            spec,
        }
    }

    /// Changes the state, frees the blocks that are no longer needed, and wakes all waiters, unlike `update_silently`.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut DownloadState) -> T) -> T {
        let result = self.update_silently(|state| {
            let result = change(state);
            state.release_memory();
            result
        });
        self.state.send_modify(|_| {});
        result
    }

    pub(super) fn update_silently<T>(&self, change: impl FnOnce(&mut DownloadState) -> T) -> T {
        let mut result = None;
        self.state.send_if_modified(|state| {
            result = Some(change(state));
            false
        });
        result.expect("the closure has run")
    }

    /// Waits until `result` returns `Some` for the current state. This is cancel safe.
    pub(super) async fn until<T>(&self, mut result: impl FnMut(&DownloadState) -> Option<T>) -> T {
        let mut changes = self.changes();
        loop {
            if let Some(result) = result(&changes.0.borrow_and_update()) {
                return result;
            }
            changes.next().await;
        }
    }

    /// Discards all blocks for a retry, unless a reader has already taken some. Returns whether they were discarded.
    pub(super) fn restart(&self) -> bool {
        self.update(|state| {
            if !state.was_read {
                state.restart(self.spec.withheld);
            }
            !state.was_read
        })
    }

    pub(crate) async fn until_verified(&self) -> Result<(), DownloadError> {
        self.until(|state| state.verified.clone()).await
    }

    pub(crate) fn has_failed(&self) -> bool {
        matches!(self.state.borrow().verified, Some(Err(_)))
    }

    pub(super) fn is_verified(&self) -> bool {
        matches!(self.state.borrow().verified, Some(Ok(())))
    }

    /// Records the outcome of the verification. Later calls have no effect.
    pub(super) fn set_verified(&self, outcome: Result<(), DownloadError>) {
        self.update(|state| _ = state.verified.get_or_insert(outcome));
    }

    /// Records the outcome of storing the NAR. Later calls have no effect.
    pub(super) fn set_stored(&self, outcome: Result<(), DownloadError>) {
        self.update(|state| _ = state.stored.get_or_insert(outcome));
    }

    pub(super) fn handles_opened(&self) -> u64 {
        self.state.borrow().handles_opened
    }

    /// Waits until no handle is open, and returns how many have ever been opened.
    pub(super) async fn until_unused(&self) -> u64 {
        self.until(|state| state.handles.is_empty().then_some(state.handles_opened))
            .await
    }

    /// Returns whether a disconnected client may come back for the rest. `readers_given_up` counts those that will not.
    pub(super) fn may_reader_return(&self) -> bool {
        let state = self.state.borrow();
        !self.is_pass_through()
            && state.readers_opened > state.readers_given_up
            && state.verified.is_none()
    }

    pub(super) fn is_only_for_copies(&self) -> bool {
        let handles = &self.state.borrow().handles;
        handles
            .iter()
            .all(|purpose| *purpose == DownloadPurpose::Copy)
    }
}

/// A pass-through receives at most about this many uncompressed bytes ahead of its reader.
const WINDOW_LEN: u64 = 4 << 20;
/// Further requesters are not recorded. They repeat their request later.
const REQUESTERS_MAX: usize = 64;
const TINY_LEN_MAX: u64 = 4 << 10;
