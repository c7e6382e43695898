//! Reads the NARs of a push into *windows*: runs of complete chunks, a few MiB long, in memory.
//!
//! A push queries, compresses and sends one window at a time. All windows come from one pool, which bounds memory: a
//! reader waits while the pool is empty. A task that has a window never waits for another, so the pool cannot deadlock.

use std::ops::{ControlFlow, Range};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use attic_node_core::nix_store::dump::{DumpError, dump_and_check};
use attic_store::chunker::{CHUNK_LEN_MAX, Chunker};
use attic_store::hash::ChunkId;
use thiserror::Error;
use tokio::runtime::Handle;
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::import::{ImportError, NarSource};
use crate::nix::LocalPath;
use crate::push::event::{PushEvent, PushObserver};

/// Some consecutive chunks of the NARs of a batch.
#[derive(Debug)]
pub(super) struct ChunkWindow {
    /// In NAR order, path after path.
    pub(super) chunks: Vec<WindowChunk>,
    bytes: Vec<u8>,
    pool: Arc<WindowPool>,
    _permit: OwnedSemaphorePermit,
}

#[derive(Clone, Debug)]
pub(super) struct WindowChunk {
    /// Position of its path in the list that is read.
    pub(super) path: usize,
    pub(super) id: ChunkId,
    range: Range<usize>,
}

impl WindowChunk {
    pub(super) fn len(&self) -> u64 {
        self.range.len() as u64
    }
}

impl ChunkWindow {
    /// The uncompressed bytes of one of its chunks.
    pub(super) fn plain(&self, chunk: &WindowChunk) -> &[u8] {
        &self.bytes[chunk.range.clone()]
    }
}

impl Drop for ChunkWindow {
    fn drop(&mut self) {
        let mut bytes = std::mem::take(&mut self.bytes);
        bytes.clear();
        let mut spare = self.pool.spare.lock().expect("no panic under this lock");
        spare.push(bytes);
    }
}

#[derive(Debug)]
pub(super) struct WindowPool {
    permits: Arc<Semaphore>,
    /// Buffers of dropped windows, at most one per permit.
    spare: Mutex<Vec<Vec<u8>>>,
}

impl WindowPool {
    pub(super) fn new(jobs: usize) -> Arc<Self> {
        let windows = (jobs * 2).clamp(WINDOWS_MIN, WINDOWS_MAX);
        Arc::new(Self {
            permits: Arc::new(Semaphore::new(windows)),
            spare: Mutex::default(),
        })
    }

    /// Waits until a window is free, and returns it empty.
    async fn take_window(self: &Arc<Self>) -> ChunkWindow {
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let spare = self.spare.lock().expect("no panic under this lock").pop();
        ChunkWindow {
            chunks: Vec::new(),
            bytes: spare.unwrap_or_else(|| Vec::with_capacity(WINDOW_LEN)),
            pool: Arc::clone(self),
            _permit: permit.expect("the semaphore is never closed"),
        }
    }
}

/// A path that is unreadable or does not match Nix's metadata.
#[derive(Debug)]
pub(super) struct UnreadablePath {
    pub(super) path: usize,
    pub(super) source: NarReadError,
}

#[derive(Debug, Error)]
pub(crate) enum NarReadError {
    #[error(transparent)]
    Dump(#[from] DumpError),
    #[error("NAR does not have the {expected} bytes that Nix knows; the path was changed")]
    Length { expected: u64 },
    #[error(transparent)]
    Import(#[from] ImportError),
}

/// Reads the NARs of `paths` one after the other on a blocking thread, from `nars` or else from the
/// local store, and cuts them into chunks.
///
/// The channel ends after the last window or the first failure. Dropping it stops the reading. `observer` gets an event
/// for each path that Nix will refuse to unpack, because a file in it is nested too deeply or has too long a name.
pub(super) fn read(
    paths: Vec<Arc<LocalPath>>,
    nars: Option<Arc<dyn NarSource>>,
    observer: Arc<dyn PushObserver>,
    pool: Arc<WindowPool>,
) -> Receiver<Result<ChunkWindow, UnreadablePath>> {
    let (sender, receiver) = mpsc::channel(QUEUED_WINDOWS);
    let runtime = Handle::current();
    tokio::task::spawn_blocking(move || {
        let mut filler = WindowFiller {
            window: None,
            pool,
            runtime,
            sender,
            stopped: false,
        };
        for (at, path) in paths.iter().enumerate() {
            match read_path(at, path, nars.as_deref(), &mut filler) {
                Ok(None) => {}
                Ok(Some(file)) => observer.event(&PushEvent::RefusedByNix(&path.info.path, &file)),
                Err(source) => {
                    filler.send(Err(UnreadablePath { path: at, source }));
                    return;
                }
            }
        }
        filler.flush();
    });
    receiver
}

/// Reads one NAR into `filler`. Returns a file because of which Nix will refuse the path, if there is one.
fn read_path(
    at: usize,
    path: &LocalPath,
    nars: Option<&dyn NarSource>,
    filler: &mut WindowFiller,
) -> Result<Option<PathBuf>, NarReadError> {
    let expected = path.info.nar_size;
    let mut len = 0;
    let mut chunker = Chunker::default();
    let mut sink = |bytes: &[u8]| {
        len += bytes.len() as u64;
        if len > expected {
            return ControlFlow::Break(());
        }
        chunker.push(bytes, &mut |chunk| filler.add(at, chunk));
        if filler.stopped {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    };
    let read = match nars {
        None => dump_and_check(&path.location, Some(expected), sink)
            .map(|dumped| dumped.refused_file)
            .map_err(NarReadError::Dump),
        Some(nars) => nars
            .read(path, &mut sink)
            .map(|()| None)
            .map_err(NarReadError::Import),
    };
    let refused = match read {
        _ if len > expected => return Err(NarReadError::Length { expected }),
        // The receiver is gone.
        Err(NarReadError::Dump(DumpError::Stopped)) => return Ok(None),
        read => read?,
    };
    if len < expected {
        return Err(NarReadError::Length { expected });
    }
    chunker.finish(&mut |chunk| filler.add(at, chunk));
    Ok(refused)
}

struct WindowFiller {
    window: Option<ChunkWindow>,
    pool: Arc<WindowPool>,
    runtime: Handle,
    sender: Sender<Result<ChunkWindow, UnreadablePath>>,
    /// The receiver was dropped.
    stopped: bool,
}

impl WindowFiller {
    fn add(&mut self, path: usize, chunk: &[u8]) {
        let id = ChunkId::of(chunk);
        let is_full = |window: &ChunkWindow| window.bytes.len() + chunk.len() > WINDOW_LEN;
        if self.window.as_ref().is_some_and(is_full) {
            self.flush();
        }
        if self.stopped {
            return;
        }
        let new = || self.runtime.block_on(self.pool.take_window());
        let window = self.window.get_or_insert_with(new);
        let range = window.bytes.len()..window.bytes.len() + chunk.len();
        window.bytes.extend_from_slice(chunk);
        window.chunks.push(WindowChunk { path, id, range });
    }

    fn flush(&mut self) {
        if let Some(window) = self.window.take() {
            self.send(Ok(window));
        }
    }

    fn send(&mut self, message: Result<ChunkWindow, UnreadablePath>) {
        self.stopped |= self.sender.blocking_send(message).is_err();
    }
}

pub(super) const WINDOW_LEN: usize = 4 << 20;
const _: () = assert!(WINDOW_LEN >= CHUNK_LEN_MAX);
/// A batch needs four windows to run without pauses: one to fill, one in the channel, and two that are being sent.
const WINDOWS_MIN: usize = 4;
/// Six windows and the compressed request bodies made from them take up to 48 MiB.
pub(super) const WINDOWS_MAX: usize = 6;
/// Windows read but not yet processed.
const QUEUED_WINDOWS: usize = 1;
