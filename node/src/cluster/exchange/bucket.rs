//! Serves a download's requests from the S3 bucket, so that the download can treat the bucket like a peer.
//!
//! Frames are checked before they are passed on, because a download would ban a source that sends a bad one. Here,
//! damage only causes a read of another copy.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::ids::NodeId;
use attic_p2p::link::PeerLink;
use attic_p2p::provider::LocalCopy;
use attic_p2p::wire::{
    ChunkRange, ChunkedNarId, HeldSections, NarLayout, RequestPriority, SectionSet,
};
use attic_store::ChunkLocation;
use attic_store::manifest::{Manifest, ManifestEntry};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore, mpsc};
use tokio::task::JoinSet;

use crate::bucket::excerpt::PackExcerpt;
use crate::bucket::runs::{ReadRun, group_into_runs};
use crate::bucket::{ReadError, SharedBucket};
use crate::cluster::exchange::request_stream::{
    DataRequest, MEMORY_UNIT, PendingCall, ReceivedFrame, ReplyData, ReplyRecipient, ReplySender,
    matches_entry,
};
use crate::sys::expiring_map::{ExpiringMap, expiring_map};
use crate::sys::log::chain;
use crate::sys::task::{joined, spawn};

/// The bucket's pseudo node id. No node has this key.
pub(crate) const BUCKET: NodeId = NodeId::from_bytes([0xff; 32]);

/// Handles the requests of the chunk exchange protocol by reading from the bucket.
pub(crate) struct BucketChunkSource {
    shared: Arc<SharedBucket>,
    /// The memory budget for received chunks, in permits of [`MEMORY_UNIT`] bytes. The streams to peers share it.
    memory: Arc<Semaphore>,
    reads: Semaphore,
    lookups: Mutex<ExpiringMap<ChunkedNarId, Arc<NarLookup>>>,
}

/// A lookup by [`BucketChunkSource::locate`].
struct NarLookup {
    /// How many of the bytes before the manifest to read with it.
    lead_len: u64,
    /// This is empty while the lookup runs, and after a failure.
    located: OnceCell<Option<Arc<LocatedNar>>>,
}

/// A NAR with the locations of its chunks.
struct LocatedNar {
    object: ChunkedNarId,
    /// The manifest's bytes, as they are sent to a download.
    encoded: Bytes,
    manifest: Manifest,
    have: HeldSections,
    /// Where each chunk of the manifest is in the bucket; `None` for a missing one.
    locations: Vec<Option<ChunkLocation>>,
    /// The bytes that came with the manifest, until the first read of chunks takes them.
    excerpt: Mutex<Option<PackExcerpt>>,
    at: Instant,
}

impl LocatedNar {
    /// The lookup of an incomplete NAR expires, since the missing chunks may appear.
    fn is_current(&self) -> bool {
        self.have == HeldSections::Complete || self.at.elapsed() < INCOMPLETE_TTL
    }
}

impl BucketChunkSource {
    pub(crate) fn new(shared: Arc<SharedBucket>, memory: Arc<Semaphore>) -> Self {
        Self {
            shared,
            memory,
            reads: Semaphore::new(READS_MAX),
            lookups: Mutex::new(expiring_map(Duration::MAX, LOOKUPS_MAX)),
        }
    }

    pub(crate) fn link(&self) -> Option<&PeerLink> {
        self.shared.link()
    }

    /// Announces requests for a NAR of `file_size` compressed bytes. The chunks of a small one usually lie just before
    /// its manifest, so one read then gets both.
    pub(crate) fn expect_requests(&self, object: ChunkedNarId, file_size: u64) {
        if file_size <= SMALL_FILE_MAX {
            self.shared_lookup(object, file_size + HEADERS_LEN);
        }
    }

    /// Starts a request, whose responses go to `listener`. If the bucket fails, the response is to try again later.
    pub(crate) fn send(
        self: &Arc<Self>,
        request: DataRequest,
        listener: &ReplySender,
    ) -> PendingCall {
        let source = Arc::clone(self);
        let caller = ReplyRecipient::new(BUCKET, listener);
        let call = caller.call;
        let task = spawn(async move {
            if let Err(error) = source.respond(request, &caller).await {
                tracing::debug!(cause = chain(&error), "the bucket does not answer");
                source.shared.refresh_due.notify_one();
                caller.send(ReplyData::Busy(RETRY_AFTER)).await;
            }
        });
        PendingCall::from_task(call, task.abort_handle())
    }

    /// Describes which parts of a NAR the bucket has. Returns `None` if the manifest is missing or cannot be read.
    pub(crate) async fn describe_copy(&self, object: ChunkedNarId) -> Option<LocalCopy> {
        let located = self.locate(object).await.ok()??;
        Some(LocalCopy {
            is_remote: true,
            layout: Arc::new(NarLayout::from_manifest(&located.manifest).ok()?),
            have: located.have.clone(),
            manifest: located.encoded.clone(),
        })
    }

    /// Reads the frames of the chunks with these indexes, up to the first one that cannot be read.
    pub(crate) async fn frames(
        self: &Arc<Self>,
        object: ChunkedNarId,
        chunks: Range<u32>,
    ) -> Vec<Bytes> {
        let request = DataRequest::Chunks {
            object,
            ranges: vec![ChunkRange {
                first: chunks.start,
                count: chunks.end - chunks.start,
            }],
            priority: RequestPriority::Client,
            deadline: Duration::MAX,
            base: None,
        };
        let (listener, mut responses) = mpsc::channel(1);
        let _call = self.send(request, &listener);
        drop(listener);
        let mut frames = BTreeMap::new();
        while let Some(response) = responses.recv().await {
            if let ReplyData::Chunk { chunk, bytes } = response.body {
                frames.insert(chunk, bytes.bytes.clone());
            }
        }
        chunks.map_while(|chunk| frames.remove(&chunk)).collect()
    }

    async fn respond(
        self: &Arc<Self>,
        request: DataRequest,
        caller: &ReplyRecipient,
    ) -> Result<(), ReadError> {
        let (DataRequest::Have(object)
        | DataRequest::Manifest(object)
        | DataRequest::SmallNar(object)
        | DataRequest::Chunks { object, .. }) = request;
        let body = match (request, self.locate(object).await?) {
            (DataRequest::Have(_), None) => ReplyData::Have(HeldSections::Nothing),
            // `SmallNar` requests a manifest together with all its chunks. Only peers support that shortcut.
            (_, None) | (DataRequest::SmallNar(_), _) => ReplyData::NotFound(None),
            (DataRequest::Have(_), Some(located)) => ReplyData::Have(located.have.clone()),
            (DataRequest::Manifest(_), Some(located)) => ReplyData::Manifest {
                offset: 0,
                total: located.encoded.len() as u32,
                bytes: located.encoded.clone(),
            },
            (DataRequest::Chunks { ranges, .. }, Some(located)) => {
                return self.send_chunks(located, &ranges, caller).await;
            }
        };
        caller.send(body).await;
        Ok(())
    }

    async fn send_chunks(
        self: &Arc<Self>,
        located: Arc<LocatedNar>,
        ranges: &[ChunkRange],
        caller: &ReplyRecipient,
    ) -> Result<(), ReadError> {
        let requested = ranges
            .iter()
            .flat_map(|range| range.first..range.first.saturating_add(range.count));
        let mut found = Vec::new();
        for chunk in requested {
            match located.locations.get(chunk as usize) {
                Some(Some(location)) => found.push((chunk, *location)),
                Some(None) | None => caller.send(ReplyData::NotFound(Some(chunk))).await,
            }
        }
        let mut reading = JoinSet::new();
        for run in group_into_runs(found) {
            let source = self.clone();
            let located = Arc::clone(&located);
            let caller = caller.clone();
            reading.spawn(async move { source.read_run(run, &located, &caller).await });
        }
        while let Some(read) = reading.join_next().await {
            joined(read)?;
        }
        Ok(())
    }

    /// Reads one run of neighbouring chunks, verifies them, and sends them to the caller.
    async fn read_run(
        &self,
        run: ReadRun<u32>,
        located: &LocatedNar,
        caller: &ReplyRecipient,
    ) -> Result<(), ReadError> {
        let Ok(_read) = self.reads.acquire().await else {
            return Ok(());
        };
        // Memory is reserved before the read, with an extra unit for each chunk, whose share is rounded up below.
        let units =
            ((run.range.end - run.range.start) as usize / MEMORY_UNIT + run.items.len()) as u32;
        let Ok(mut memory) = Arc::clone(&self.memory).acquire_many_owned(units).await else {
            return Ok(());
        };
        let excerpt = located.excerpt.lock().take();
        let bytes = match excerpt.and_then(|excerpt| excerpt.slice(&run.pack, run.range.clone())) {
            Some(bytes) => Some(bytes),
            None => self.shared.read(&run.pack, run.range.clone()).await?,
        };
        let mut missing = Vec::new();
        for &(chunk, location) in &run.items {
            let entry = &located.manifest.chunks()[chunk as usize];
            let frame = bytes.as_ref().map(|bytes| run.slice_item(bytes, &location));
            let Some(frame) = frame.filter(|frame| matches_entry(frame, entry)) else {
                self.shared.avoid_copy(entry.id.as_bytes(), &location);
                missing.push(chunk);
                continue;
            };
            let units = frame.len() / MEMORY_UNIT + 1;
            let Some(memory) = memory.split(units.min(memory.num_permits())) else {
                return Ok(());
            };
            let bytes = ReceivedFrame::from_bucket(frame, memory);
            caller.send(ReplyData::Chunk { chunk, bytes }).await;
        }
        if !missing.is_empty() {
            self.lookups.lock().remove(&located.object);
            // The bad copies are now hidden from the index, so this finds any other copies for the download's retry.
            self.locate(located.object).await?;
        }
        for chunk in missing {
            caller.send(ReplyData::NotFound(Some(chunk))).await;
        }
        Ok(())
    }

    /// Locates a NAR's chunks. `None` if its manifest is missing from the bucket.
    ///
    /// A download sends `Have` and `Manifest` together, so concurrent calls share one read. If the call that reads
    /// fails or is dropped, the next one takes over.
    async fn locate(&self, object: ChunkedNarId) -> Result<Option<Arc<LocatedNar>>, ReadError> {
        let lookup = self.shared_lookup(object, 0);
        let look_up = || self.look_up(object, lookup.lead_len);
        Ok(lookup.located.get_or_try_init(look_up).await?.clone())
    }

    /// Returns the lookup that is running or still current, or else a new one.
    fn shared_lookup(&self, object: ChunkedNarId, lead_len: u64) -> Arc<NarLookup> {
        let now = Instant::now();
        let mut lookups = self.lookups.lock();
        if let Some(lookup) = lookups.find(&object, now)
            && lookup
                .located
                .get()
                .is_none_or(|located| located.as_deref().is_some_and(LocatedNar::is_current))
        {
            return Arc::clone(lookup);
        }
        let lookup = Arc::new(NarLookup {
            lead_len,
            located: OnceCell::new(),
        });
        lookups.insert(object, Arc::clone(&lookup), 1, now);
        lookup
    }

    async fn look_up(
        &self,
        object: ChunkedNarId,
        lead_len: u64,
    ) -> Result<Option<Arc<LocatedNar>>, ReadError> {
        let read = self.shared.read_manifest_after(object.manifest, lead_len);
        let Some((encoded, excerpt)) = read.await? else {
            return Ok(None);
        };
        let Ok(manifest) = Manifest::decode(&encoded) else {
            return Ok(None);
        };
        let lookup = self.shared.blocking(move |shared| {
            let find = |entry: &ManifestEntry| shared.find(entry.id.as_bytes());
            let locations: Result<Vec<_>, _> = manifest.chunks().iter().map(find).collect();
            locations.map(|locations| (manifest, locations))
        });
        let (manifest, locations) = lookup.await?;
        let Some(have) = available_sections(&manifest, &locations) else {
            return Ok(None);
        };
        if let Some(missing) = locations.iter().position(Option::is_none) {
            let chunk = manifest.chunks()[missing].id;
            self.shared.record_incomplete_nar(object.manifest, chunk);
        }
        Ok(Some(Arc::new(LocatedNar {
            object,
            encoded,
            manifest,
            have,
            locations,
            excerpt: Mutex::new(Some(excerpt)),
            at: Instant::now(),
        })))
    }
}

/// Returns the sections all of whose chunks were located. `None` if the manifest cannot be divided into sections.
fn available_sections(
    manifest: &Manifest,
    locations: &[Option<ChunkLocation>],
) -> Option<HeldSections> {
    if locations.iter().all(Option::is_some) {
        return Some(HeldSections::Complete);
    }
    let layout = NarLayout::from_manifest(manifest).ok()?;
    let mut sections = SectionSet::empty(layout.sections());
    for section in 0..layout.sections() {
        let mut chunks = layout.chunks_of(section);
        if chunks.all(|chunk| locations[chunk as usize].is_some()) {
            sections.insert(section);
        }
    }
    Some(if sections.is_empty() {
        HeldSections::Nothing
    } else {
        HeldSections::Partial(sections)
    })
}

/// Maximum chunk requests in flight.
const READS_MAX: usize = 48;
/// Maximum NARs with cached chunk locations.
const LOOKUPS_MAX: usize = 64;
/// If a NAR's chunks are elsewhere after all, about this many bytes at most are read in vain.
const SMALL_FILE_MAX: u64 = 32 << 10;
/// Allows for the headers of a small NAR's records, and for its file listing.
const HEADERS_LEN: u64 = 1 << 10;
const INCOMPLETE_TTL: Duration = Duration::from_secs(5);
const RETRY_AFTER: Duration = Duration::from_secs(1);
