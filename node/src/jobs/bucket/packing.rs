//! Bundles NARs into packs, and uploads those to the bucket.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use attic_p2p::ids::RecordId;
use attic_store::bucket::BucketError;
use attic_store::bucket::pack::{BuiltPack, PackBuilder, is_frame_of_chunk};
use attic_store::manifest::{Manifest, ManifestEntry};
use attic_store::{ChunkLocation, PackId, Store, StoreError};
use tokio::task::JoinSet;

use crate::bucket::SharedBucket;
use crate::directory::view::PathKey;
use crate::jobs::bucket::backlog::WriteError;
use crate::jobs::bucket::upload_size::PackUploadLimits;
use crate::sys::random::random;
use crate::sys::task::{blocking, joined};

/// Builds and uploads the packs for one batch of paths, for the `BucketUploader`.
///
/// It reuses chunks that the bucket has already, and verifies every chunk that it uploads. The packs that `add` returns
/// may be relied on only after `finish` has succeeded.
pub(crate) struct PackUploader {
    store: Store,
    bucket: Arc<SharedBucket>,
    /// The packs that must not be referenced, because they are damaged or will be deleted.
    excluded: Arc<BTreeSet<PackId>>,
    builder: PackBuilder,
    /// The pack into which this batch puts each chunk and manifest.
    pack_of: HashMap<[u8; 32], PackId>,
    writing: JoinSet<Result<BuiltPack, BucketError>>,
    /// The total bytes of the packs that are uploaded or being uploaded.
    written: usize,
}

impl PackUploader {
    pub(crate) fn new(
        store: Store,
        bucket: Arc<SharedBucket>,
        excluded: Arc<BTreeSet<PackId>>,
    ) -> Self {
        Self {
            store,
            bucket,
            excluded,
            builder: PackBuilder::new(random()),
            pack_of: HashMap::new(),
            writing: JoinSet::new(),
            written: 0,
        }
    }

    /// Puts every chunk of a path, and its manifest, into a pack. Returns the bytes that the path uses in each pack.
    pub(crate) async fn add(
        &mut self,
        path: &PathToUpload,
    ) -> Result<BTreeMap<PackId, u32>, WriteError> {
        let mut needs = BTreeMap::new();
        let mut add_usage = |pack: PackId, len: u32| {
            let used: &mut u32 = needs.entry(pack).or_default();
            *used = used.saturating_add(len);
        };
        let entries: Vec<_> = path.manifest.all_chunks().copied().collect();
        for group in entries.chunks(CHUNKS_AT_ONCE) {
            for (entry, chunk) in group.iter().zip(self.load_chunks(group).await?) {
                let pack = match (chunk, self.pack_of.get(entry.id.as_bytes())) {
                    // A chunk may occur twice in a group.
                    (ChunkUploadSource::InPack(pack), _)
                    | (ChunkUploadSource::New(_), Some(&pack)) => pack,
                    (ChunkUploadSource::New(frame), None) => {
                        self.builder.add_chunk(&entry.id, entry.raw_len, &frame);
                        self.record_added(*entry.id.as_bytes()).await?
                    }
                    (ChunkUploadSource::Missing(_), _) => {
                        return Err(StoreError::Chunk(entry.id).into());
                    }
                };
                add_usage(pack, entry.frame_len);
            }
        }
        // The manifest is stored like a chunk, under the hash of its bytes, unless a usable pack has it already.
        let key = *blake3::hash(&path.encoded).as_bytes();
        let known = self.bucket.blocking(move |bucket| bucket.find(&key));
        let pack = match (known.await?, self.pack_of.get(&key)) {
            (Some(location), _) if !self.excluded.contains(&location.pack) => location.pack,
            (_, Some(pack)) => *pack,
            (_, None) => {
                self.builder.add_manifest(&path.encoded);
                self.record_added(key).await?
            }
        };
        add_usage(pack, path.encoded.len() as u32);
        Ok(needs)
    }

    /// Finds each chunk. A chunk that only an excluded pack has is read from that pack, so that a rewrite needs no
    /// space on this node's disk.
    async fn load_chunks(
        &self,
        group: &[ManifestEntry],
    ) -> Result<Vec<ChunkUploadSource>, WriteError> {
        let mut chunks = self.look_up(group).await?;
        let mut to_copy = Vec::new();
        for (index, chunk) in chunks.iter().enumerate() {
            if let ChunkUploadSource::Missing(Some(location)) = chunk {
                to_copy.push(((index, group[index]), *location));
            }
        }
        if to_copy.is_empty() {
            return Ok(chunks);
        }
        let mut copied = self.bucket.read_all(to_copy).await?;
        let verified = blocking(move || {
            copied.retain(|((_, entry), frame)| is_frame_of(entry, frame));
            copied
        });
        for ((index, _), frame) in verified.await {
            chunks[index] = ChunkUploadSource::New(frame);
        }
        Ok(chunks)
    }

    /// Looks for each chunk in this batch, then in the bucket's index, then in the store.
    async fn look_up(&self, group: &[ManifestEntry]) -> Result<Vec<ChunkUploadSource>, WriteError> {
        let group: Vec<_> = group
            .iter()
            .map(|entry| (*entry, self.pack_of.get(entry.id.as_bytes()).copied()))
            .collect();
        let store = self.store.clone();
        let bucket = Arc::clone(&self.bucket);
        let excluded = Arc::clone(&self.excluded);
        let read = move |(entry, in_batch): (ManifestEntry, Option<PackId>)| {
            if let Some(pack) = in_batch {
                return Ok(ChunkUploadSource::InPack(pack));
            }
            // Another release may have compressed the chunk differently, and only the manifest's frame will do.
            let location = bucket.find(entry.id.as_bytes())?;
            let location = location.filter(|location| location.frame_len == entry.frame_len);
            if let Some(location) = location.filter(|location| !excluded.contains(&location.pack)) {
                return Ok(ChunkUploadSource::InPack(location.pack));
            }
            let frame = store.frame(&entry.id)?;
            let frame = frame.filter(|frame| is_frame_of(&entry, frame));
            Ok(frame.map_or(ChunkUploadSource::Missing(location), ChunkUploadSource::New))
        };
        blocking(move || group.into_iter().map(read).collect()).await
    }

    fn upload_size(&self) -> PackUploadLimits {
        PackUploadLimits::for_speed(self.bucket.remote.health().upload_bytes_per_second)
    }

    /// Returns whether enough is written to end the batch, and to tell the cluster that the bucket has its paths.
    pub(crate) fn is_batch_full(&self) -> bool {
        self.written >= self.upload_size().batch_len()
    }

    /// Records that `key` was just added to the current pack, and uploads the pack if it is full. Returns its id.
    async fn record_added(&mut self, key: [u8; 32]) -> Result<PackId, WriteError> {
        let pack = self.builder.id();
        self.pack_of.insert(key, pack);
        if self.builder.len() >= self.upload_size().pack_len {
            self.upload_current_pack().await?;
        }
        Ok(pack)
    }

    /// Starts uploading the current pack. Waits if too many uploads are in flight.
    async fn upload_current_pack(&mut self) -> Result<(), WriteError> {
        while self.writing.len() >= self.upload_size().uploads_max {
            self.wait_for_upload().await?;
        }
        let builder = std::mem::replace(&mut self.builder, PackBuilder::new(random()));
        let pack = builder.finish();
        self.written += pack.bytes.len();
        let remote = Arc::clone(&self.bucket.remote);
        let key = pack.id.object_key();
        let upload = async move { remote.put(&key, pack.bytes.clone()).await.map(|()| pack) };
        self.writing.spawn(upload);
        Ok(())
    }

    /// Waits for one upload. If that fails, it also waits for the others, so that their work is not lost.
    async fn wait_for_upload(&mut self) -> Result<(), WriteError> {
        let mut failure = None;
        while let Some(written) = self.writing.join_next().await.map(joined) {
            match written {
                Ok(pack) => self.bucket.index_written_pack(pack).await,
                Err(error) => failure = failure.or(Some(error)),
            }
            if failure.is_none() {
                break;
            }
        }
        failure.map_or(Ok(()), |error| Err(error.into()))
    }

    pub(crate) async fn finish(mut self) -> Result<(), WriteError> {
        if !self.builder.is_empty() {
            self.upload_current_pack().await?;
        }
        while !self.writing.is_empty() {
            self.wait_for_upload().await?;
        }
        Ok(())
    }
}

enum ChunkUploadSource {
    /// The chunk is in this pack, which is in the bucket or about to be.
    InPack(PackId),
    /// The chunk has to be uploaded, and this is its zstd frame.
    New(bytes::Bytes),
    /// The local store has no intact copy. The location, if there is one, is in an excluded pack.
    Missing(Option<ChunkLocation>),
}

/// Verifies a chunk's frame. A pack with a wrong chunk would spoil every path that relies on it.
fn is_frame_of(entry: &ManifestEntry, frame: &[u8]) -> bool {
    frame.len() == entry.frame_len as usize && is_frame_of_chunk(&entry.id, entry.raw_len, frame)
}

/// A path that is ready for upload, with its manifest, also `encoded`. Its `dots` are declared durable after the
/// upload.
pub(crate) struct PathToUpload {
    pub(super) key: PathKey,
    pub(super) dots: Vec<RecordId>,
    pub(crate) manifest: Manifest,
    pub(crate) encoded: Vec<u8>,
    /// The lease protects the chunks from local garbage collection.
    pub(super) _lease: attic_store::Lease,
}

/// The number of chunks that are looked up and loaded into memory together.
const CHUNKS_AT_ONCE: usize = 32;
