//! Opens and reads NARs for the server that sends chunks to peers: from the store, a running download or the S3 bucket.
//! Consecutive chunks are read together as a run, and cached for the requests that follow.

use std::collections::VecDeque;
use std::error::Error;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::ids::ManifestId;
use attic_p2p::provider::{LocalCopy, ProviderEvent, ProviderTaskId};
use attic_p2p::wire::{ChunkedNarId, HeldSections, NarLayout};
use attic_store::chunker::CHUNK_LEN_MAX;
use attic_store::{BLOCK_LEN, NarReader, Store, StoreError};
use bytes::Bytes;
use tokio::sync::Semaphore;

use crate::cluster::exchange::bucket::BucketChunkSource;
use crate::fetch::download::active::Download;
use crate::fetch::download::block::decode_frame;
use crate::sys::log::chain;
use crate::sys::task::blocking;

/// A NAR opened for peers. `local_copy` tells the scheduler its manifest, its frames' offsets and which are available.
#[derive(Clone)]
pub(super) struct OpenNar {
    pub(super) local_copy: LocalCopy,
    location: NarLocation,
}

#[derive(Clone)]
enum NarLocation {
    Store(Arc<NarReader>),
    Download(Arc<Download>),
    Bucket(Arc<BucketChunkSource>),
}

/// The result of a lookup, a read or a delta encoding that the chunk server has spawned.
pub(super) enum ServerTaskResult {
    LookUp(ProviderTaskId, ChunkedNarId, Option<OpenNar>),
    /// The peer may not read the object.
    Refused(ProviderTaskId),
    Run(ChunkRun),
    /// An attempt to encode a delta has ended, with the delta or else with the chunk's frame.
    Encoded(ProviderEvent),
}

/// Decompresses a chunk so that it can be encoded as a delta. All frames of this node state their uncompressed length.
pub(super) fn decompress_chunk(frame: &[u8]) -> Option<Bytes> {
    let len = zstd::zstd_safe::get_frame_content_size(frame).ok()??;
    let len = len.min(CHUNK_LEN_MAX as u64) as u32;
    Some(decode_frame(frame, len).ok()?.into())
}

/// Opens a stored NAR if it is complete and has the object's manifest. `known` is an earlier result. This blocks.
pub(super) fn look_up(
    store: &Store,
    object: &ChunkedNarId,
    known: Option<OpenNar>,
) -> Option<OpenNar> {
    if let Some(known) = known.filter(|known| matches!(known.location, NarLocation::Store(_))) {
        return Some(known);
    }
    let reader = store.open_nar(&object.nar).unwrap_or_else(|error| {
        tracing::error!(nar = %object.nar, cause = chain(&error), "look up NAR for a peer");
        None
    })?;
    let local_copy = LocalCopy {
        is_remote: false,
        layout: Arc::new(NarLayout::from_manifest(reader.manifest()).ok()?),
        have: HeldSections::Complete,
        manifest: reader.manifest().encode().into(),
    };
    let location = NarLocation::Store(Arc::new(reader));
    (ManifestId::of(&local_copy.manifest) == object.manifest).then_some(OpenNar {
        local_copy,
        location,
    })
}

/// Runs `work` on a blocking thread, once a permit of `threads` is free.
pub(super) async fn run_on_thread<T: Send + 'static>(
    threads: &Semaphore,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    // The semaphore is never closed.
    let _thread = threads.acquire().await;
    blocking(work).await
}

impl OpenNar {
    /// Opens a NAR in the bucket. Returns `None` if the manifest is missing there, or the request fails.
    pub(super) async fn from_bucket(
        bucket: Arc<BucketChunkSource>,
        object: ChunkedNarId,
        known: Option<Self>,
    ) -> Option<Self> {
        if let Some(known) = known
            && matches!(known.location, NarLocation::Bucket(_))
            && known.local_copy.have == HeldSections::Complete
        {
            return Some(known);
        }
        let local_copy = bucket.describe_copy(object).await?;
        let location = NarLocation::Bucket(bucket);
        Some(Self {
            local_copy,
            location,
        })
    }

    /// Opens a NAR that is being downloaded. Returns `None` until its manifest is known.
    pub(super) fn from_download(download: Arc<Download>) -> Option<Self> {
        let map = download.chunk_map()?;
        let local_copy = LocalCopy {
            is_remote: false,
            layout: Arc::clone(&map.layout),
            manifest: map.encoded.clone(),
            have: download.available_sections(),
        };
        let location = NarLocation::Download(download);
        Some(Self {
            local_copy,
            location,
        })
    }

    /// Returns the run that begins at `first`: up to `BLOCK_LEN` bytes of a complete NAR, or one chunk of a download.
    fn run_starting_at(&self, first: u32) -> Range<u32> {
        let layout = &self.local_copy.layout;
        let limit = match self.location {
            NarLocation::Store(_) | NarLocation::Bucket(_) => {
                layout.offset(first) + BLOCK_LEN as u64
            }
            NarLocation::Download(_) => return first..first + 1,
        };
        let end = (first + 1..layout.chunk_count()).find(|chunk| layout.offset(chunk + 1) > limit);
        first..end.unwrap_or(layout.chunk_count())
    }

    /// Reads a run. A read error is logged and truncates the run.
    pub(super) async fn read(self, mut run: ChunkRun, threads: &Semaphore) -> ChunkRun {
        match self.location {
            NarLocation::Store(reader) => {
                let layout = self.local_copy.layout;
                let read = move |run: &mut ChunkRun| run.read(&reader, &layout);
                run_on_thread(threads, move || run.filled(read)).await
            }
            NarLocation::Download(download) => {
                let read = move |run: &mut ChunkRun| {
                    download
                        .frame(run.chunks.start)
                        .map(|frame| run.frames.extend(frame))
                };
                run_on_thread(threads, move || run.filled(read)).await
            }
            NarLocation::Bucket(bucket) => {
                run.frames = bucket.frames(run.object, run.chunks.clone()).await;
                run
            }
        }
    }
}

#[derive(Clone)]
pub(super) struct ChunkRun {
    object: ChunkedNarId,
    chunks: Range<u32>,
    /// The frames that were read, up to the first unreadable chunk.
    frames: Vec<Bytes>,
}

impl ChunkRun {
    fn filled<E: Error + 'static>(mut self, read: impl FnOnce(&mut Self) -> Result<(), E>) -> Self {
        if let Err(error) = read(&mut self) {
            tracing::error!(nar = %self.object.nar, cause = chain(&error), "read NAR for a peer");
        }
        self
    }

    /// Reads the run's bytes in blocks, and cuts each block into frames by the compressed lengths in `layout`.
    fn read(&mut self, reader: &NarReader, layout: &NarLayout) -> Result<(), StoreError> {
        let mut chunks = self.chunks.clone();
        let mut blocks = reader.frames(layout.offset(chunks.start)..layout.offset(chunks.end));
        while let Some(mut block) = blocks.next_block()? {
            while !block.is_empty()
                && let Some(chunk) = chunks.next()
            {
                let len = (layout.chunk_len(chunk) as usize).min(block.len());
                self.frames.push(block.split_to(len));
            }
        }
        Ok(())
    }

    fn has(&self, object: &ChunkedNarId, chunk: u32) -> bool {
        self.object == *object && self.chunks.contains(&chunk)
    }

    fn frame(&self, chunk: u32) -> Option<Bytes> {
        let index = (chunk - self.chunks.start) as usize;
        self.frames.get(index).cloned()
    }
}

/// Caches the runs that were read lately, and lets concurrent requests share the runs that are being read.
#[derive(Default)]
pub(super) struct ReadAheadCache {
    /// The runs that are being read, each with the tasks that wait for one of its chunks.
    reading: Vec<(ChunkRun, Vec<(ProviderTaskId, u32)>)>,
    /// The runs that were read, from oldest to newest.
    read: VecDeque<(ChunkRun, Instant)>,
}

impl ReadAheadCache {
    /// Returns the frame of a chunk if it was read already.
    pub(super) fn find(&self, object: &ChunkedNarId, chunk: u32) -> Option<Bytes> {
        let (run, _) = self.read.iter().rfind(|(run, _)| run.has(object, chunk))?;
        run.frame(chunk)
    }

    /// Makes a task wait for a chunk. Returns the run to read, unless it is being read.
    pub(super) fn request(
        &mut self,
        task: ProviderTaskId,
        object: ChunkedNarId,
        chunk: u32,
        nar: &OpenNar,
    ) -> Option<ChunkRun> {
        let mut reading = self.reading.iter_mut();
        if let Some((_, waiting)) = reading.find(|(run, _)| run.has(&object, chunk)) {
            waiting.push((task, chunk));
            return None;
        }
        let run = ChunkRun {
            object,
            chunks: nar.run_starting_at(chunk),
            frames: Vec::new(),
        };
        self.reading.push((run.clone(), vec![(task, chunk)]));
        Some(run)
    }

    /// Caches a run that was read, and returns the frame for each task that waits for it.
    pub(super) fn finish(&mut self, run: ChunkRun) -> Vec<(ProviderTaskId, Option<Bytes>)> {
        let replies: Vec<_> = self
            .reading
            .extract_if(.., |(pending, _)| {
                pending.object == run.object && pending.chunks == run.chunks
            })
            .flat_map(|(_, tasks)| tasks)
            .map(|(task, chunk)| (task, run.frame(chunk)))
            .collect();
        // A run of one chunk has read nothing ahead, so it is not worth caching.
        if run.frames.len() > 1 {
            self.read.push_back((run, Instant::now()));
        }
        if self.read.len() > RUNS_MAX {
            self.read.pop_front();
        }
        replies
    }

    pub(super) fn forget_old(&mut self) {
        self.read
            .retain(|(_, read_at)| read_at.elapsed() < RUN_KEPT_FOR);
    }
}

/// The cache keeps this many runs. Each is about `BLOCK_LEN` long, which makes 64 MiB.
const RUNS_MAX: usize = 64;
const RUN_KEPT_FOR: Duration = Duration::from_secs(2);
