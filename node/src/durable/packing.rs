//! Bundles the chunks and manifests of NARs into *packs*, the objects in which the bucket stores them, and uploads
//! those.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use attic_p2p::ids::RecordId;
use attic_store::bucket::BucketError;
use attic_store::bucket::pack::{BucketLocation, BuiltPack, PackBuilder, is_frame_of_chunk};
use attic_store::manifest::{Manifest, ManifestEntry};
use attic_store::{PackId, Store, StoreError};
use tokio::task::JoinSet;

use crate::bucket::SharedBucket;
use crate::cluster::directory::view::PathKey;
use crate::durable::backlog::WriteError;
use crate::durable::upload_size::UploadSize;
use crate::sys::random::random;
use crate::sys::task::{blocking, joined};

/// Builds and uploads the packs for one batch of paths, for the `BucketUploader`.
///
/// It reuses chunks that the bucket has already, and verifies every chunk that it uploads. The packs that `add` returns
/// may be relied on only after `finish` has succeeded.
pub(crate) struct Packing {
    store: Store,
    shared: Arc<SharedBucket>,
    /// The packs that must not be referenced, because they are damaged or will be deleted.
    without: Arc<BTreeSet<PackId>>,
    builder: PackBuilder,
    /// The pack into which this batch puts each chunk and manifest.
    placed: HashMap<[u8; 32], PackId>,
    writing: JoinSet<Result<BuiltPack, BucketError>>,
    /// The total bytes of the packs that are uploaded or being uploaded.
    written: usize,
}

impl Packing {
    pub(crate) fn new(
        store: Store,
        shared: Arc<SharedBucket>,
        without: Arc<BTreeSet<PackId>>,
    ) -> Packing {
        Packing {
            store,
            shared,
            without,
            builder: PackBuilder::new(random()),
            placed: HashMap::new(),
            writing: JoinSet::new(),
            written: 0,
        }
    }

    /// Puts every chunk of a path, and its manifest, into a pack. Returns the bytes that the path uses in each pack.
    pub(crate) async fn add(
        &mut self,
        path: &PendingPath,
    ) -> Result<BTreeMap<PackId, u32>, WriteError> {
        let mut needs = BTreeMap::new();
        let mut need = |pack: PackId, len: u32| {
            let used: &mut u32 = needs.entry(pack).or_default();
            *used = used.saturating_add(len);
        };
        let entries: Vec<_> = path.manifest.all_chunks().copied().collect();
        for group in entries.chunks(GROUP) {
            for (entry, chunk) in group.iter().zip(self.read(group).await?) {
                let pack = match (chunk, self.placed.get(entry.id.as_bytes())) {
                    // A chunk may occur twice in a group.
                    (Chunk::In(pack), _) | (Chunk::New(_), Some(&pack)) => pack,
                    (Chunk::New(frame), None) => {
                        self.builder.add_chunk(&entry.id, entry.raw_len, &frame);
                        self.added(*entry.id.as_bytes()).await?
                    }
                    (Chunk::Missing(_), _) => return Err(StoreError::Chunk(entry.id).into()),
                };
                need(pack, entry.frame_len);
            }
        }
        let key = *blake3::hash(&path.encoded).as_bytes();
        let known = self.shared.blocking(move |shared| shared.find(&key));
        let pack = match (known.await?, self.placed.get(&key)) {
            (Some(place), _) if !self.without.contains(&place.pack) => place.pack,
            (_, Some(pack)) => *pack,
            (_, None) => {
                self.builder.add_manifest(&path.encoded);
                self.added(key).await?
            }
        };
        need(pack, path.encoded.len() as u32);
        Ok(needs)
    }

    /// Finds each chunk. A chunk that only an excluded pack has is read from that pack, so that a rewrite needs no
    /// space on this node's disk.
    async fn read(&self, group: &[ManifestEntry]) -> Result<Vec<Chunk>, WriteError> {
        let mut chunks = self.look_up(group).await?;
        let mut wanted = Vec::new();
        for (index, chunk) in chunks.iter().enumerate() {
            if let Chunk::Missing(Some(place)) = chunk {
                wanted.push(((index, group[index]), *place));
            }
        }
        if wanted.is_empty() {
            return Ok(chunks);
        }
        let mut copied = self.shared.read_all(wanted).await?;
        let verified = blocking(move || {
            copied.retain(|((_, entry), frame)| is_frame_of(entry, frame));
            copied
        });
        for ((index, _), frame) in verified.await {
            chunks[index] = Chunk::New(frame);
        }
        Ok(chunks)
    }

    /// Looks for each chunk in this batch, then in the bucket's index, then in the store.
    async fn look_up(&self, group: &[ManifestEntry]) -> Result<Vec<Chunk>, WriteError> {
        let group: Vec<_> = group
            .iter()
            .map(|entry| (*entry, self.placed.get(entry.id.as_bytes()).copied()))
            .collect();
        let store = self.store.clone();
        let shared = Arc::clone(&self.shared);
        let without = Arc::clone(&self.without);
        let read = move |(entry, placed): (ManifestEntry, Option<PackId>)| {
            if let Some(pack) = placed {
                return Ok(Chunk::In(pack));
            }
            // Another version may have compressed the chunk differently.
            let place = shared
                .find(entry.id.as_bytes())?
                .filter(|place| place.len == entry.frame_len);
            if let Some(place) = place.filter(|place| !without.contains(&place.pack)) {
                return Ok(Chunk::In(place.pack));
            }
            let frame = store
                .frame(&entry.id)?
                .filter(|frame| is_frame_of(&entry, frame));
            Ok(frame.map_or(Chunk::Missing(place), Chunk::New))
        };
        blocking(move || group.into_iter().map(read).collect()).await
    }

    fn upload_size(&self) -> UploadSize {
        UploadSize::of(self.shared.remote.health().upload_bytes_per_second)
    }

    /// Returns whether enough is written to end the batch and announce its paths as durable.
    pub(crate) fn is_batch(&self) -> bool {
        self.written >= self.upload_size().batch_len()
    }

    /// Records that `key` was just added to the current pack, and uploads the pack if it is full. Returns its id.
    async fn added(&mut self, key: [u8; 32]) -> Result<PackId, WriteError> {
        let pack = self.builder.id();
        self.placed.insert(key, pack);
        if self.builder.len() >= self.upload_size().pack_len {
            self.write_one().await?;
        }
        Ok(pack)
    }

    /// Starts uploading the current pack. Waits if too many uploads are in flight.
    async fn write_one(&mut self) -> Result<(), WriteError> {
        while self.writing.len() >= self.upload_size().uploads_max {
            self.next_written().await?;
        }
        let builder = std::mem::replace(&mut self.builder, PackBuilder::new(random()));
        let pack = builder.finish();
        self.written += pack.bytes.len();
        let remote = Arc::clone(&self.shared.remote);
        let key = pack.id.object_key();
        let upload = async move { remote.put(&key, pack.bytes.clone()).await.map(|()| pack) };
        self.writing.spawn(upload);
        Ok(())
    }

    /// Waits for one upload. If that fails, it also waits for the others, so that their work is not lost.
    async fn next_written(&mut self) -> Result<(), WriteError> {
        let mut failure = None;
        while let Some(written) = self.writing.join_next().await.map(joined) {
            match written {
                Ok(pack) => self.shared.index_written_pack(pack).await,
                Err(error) => failure = failure.or(Some(error)),
            }
            if failure.is_none() {
                break;
            }
        }
        failure.map_or(Ok(()), |error| Err(error.into()))
    }

    /// Uploads the last pack, and waits for all uploads.
    pub(crate) async fn finish(mut self) -> Result<(), WriteError> {
        if !self.builder.is_empty() {
            self.write_one().await?;
        }
        while !self.writing.is_empty() {
            self.next_written().await?;
        }
        Ok(())
    }
}

/// Where the data of a chunk comes from.
enum Chunk {
    /// The chunk is in this pack, which is in the bucket or about to be.
    In(PackId),
    /// The chunk has to be uploaded, and this is its zstd frame.
    New(bytes::Bytes),
    /// The local store has no intact copy. The location, if there is one, is in an excluded pack.
    Missing(Option<BucketLocation>),
}

/// Verifies a chunk's frame. A pack with a wrong chunk would spoil every path that relies on it.
fn is_frame_of(entry: &ManifestEntry, frame: &[u8]) -> bool {
    frame.len() == entry.frame_len as usize && is_frame_of_chunk(&entry.id, entry.raw_len, frame)
}

/// A path that is ready for upload, with its manifest and the ids (`dots`) of the log records that become durable.
pub(crate) struct PendingPath {
    pub(super) key: PathKey,
    pub(super) dots: Vec<RecordId>,
    pub(crate) manifest: Manifest,
    pub(crate) encoded: Vec<u8>,
    /// The lease protects the chunks from local garbage collection.
    pub(super) _lease: attic_store::Lease,
}

const GROUP: usize = 32;
