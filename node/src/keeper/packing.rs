//! Builds and uploads packs.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use attic_p2p::ids::Dot;
use attic_store::bucket::BucketError;
use attic_store::bucket::pack::{BuiltPack, PackBuilder, Place, holds_chunk};
use attic_store::manifest::Manifest;
use attic_store::{PackId, StoreError};
use tokio::task::JoinSet;

use crate::bucket::SharedBucket;
use crate::bucket::backlog::{Key, WriteError};
use crate::caches::local::Local;
use crate::keeper::pace::Pace;
use crate::sys::random::random;
use crate::sys::task::{blocking, joined};

/// The packs of one batch.
pub(crate) struct Packing {
    local: Arc<Local>,
    shared: Arc<SharedBucket>,
    /// Packs that must not be referenced because they will be deleted.
    without: Arc<BTreeSet<PackId>>,
    builder: PackBuilder,
    /// The pack into which this batch puts each chunk and manifest.
    placed: HashMap<[u8; 32], PackId>,
    writing: JoinSet<Result<BuiltPack, BucketError>>,
    /// Bytes of packs that were finished.
    written: usize,
}

impl Packing {
    pub(crate) fn new(
        local: Arc<Local>,
        shared: Arc<SharedBucket>,
        without: Arc<BTreeSet<PackId>>,
    ) -> Packing {
        Packing {
            local,
            shared,
            without,
            builder: PackBuilder::new(random()),
            placed: HashMap::new(),
            writing: JoinSet::new(),
            written: 0,
        }
    }

    /// Ensures that the whole NAR is in packs. Returns the bytes it uses in each.
    pub(crate) async fn add(&mut self, item: &Item) -> Result<BTreeMap<PackId, u32>, WriteError> {
        let mut needs = BTreeMap::new();
        let mut need = |pack: PackId, len: u32| {
            let used: &mut u32 = needs.entry(pack).or_default();
            *used = used.saturating_add(len);
        };
        let entries: Vec<_> = item.manifest.all_chunks().copied().collect();
        for group in entries.chunks(GROUP) {
            let (local, shared) = (Arc::clone(&self.local), Arc::clone(&self.shared));
            let without = Arc::clone(&self.without);
            let placed: Vec<Option<PackId>> = group
                .iter()
                .map(|entry| self.placed.get(entry.id.as_bytes()).copied())
                .collect();
            let looked: Vec<_> = group.iter().copied().zip(placed).collect();
            let read = blocking(move || {
                let read =
                    |(entry, placed): (attic_store::manifest::ManifestEntry, Option<PackId>)| {
                        if let Some(pack) = placed {
                            return Ok((entry, Chunk::In(pack)));
                        }
                        match shared.find(entry.id.as_bytes())? {
                            // Another version may have compressed the chunk differently.
                            Some(Place { pack, len, .. })
                                if len == entry.frame_len && !without.contains(&pack) =>
                            {
                                return Ok((entry, Chunk::In(pack)));
                            }
                            Some(_) | None => {}
                        }
                        // A pack that claims a chunk it does not hold would spoil every path that relies on it.
                        let frame = local.store.frame(&entry.id)?;
                        let good = frame.filter(|frame| {
                            frame.len() == entry.frame_len as usize
                                && holds_chunk(&entry.id, entry.raw_len, frame)
                        });
                        Ok((entry, good.map_or(Chunk::Lost, Chunk::New)))
                    };
                looked
                    .into_iter()
                    .map(read)
                    .collect::<Result<Vec<_>, WriteError>>()
            });
            for (entry, chunk) in read.await? {
                match chunk {
                    Chunk::In(pack) => need(pack, entry.frame_len),
                    Chunk::Lost => {
                        return Err(StoreError::Chunk(entry.id).into());
                    }
                    Chunk::New(frame) => {
                        let key = *entry.id.as_bytes();
                        // A chunk may occur twice in a group.
                        if let Some(pack) = self.placed.get(&key) {
                            need(*pack, entry.frame_len);
                            continue;
                        }
                        self.builder.add_chunk(&entry.id, entry.raw_len, &frame);
                        self.placed.insert(key, self.builder.id());
                        need(self.builder.id(), entry.frame_len);
                        self.write_full().await?;
                    }
                }
            }
        }
        let key = *blake3::hash(&item.encoded).as_bytes();
        let (shared, len) = (Arc::clone(&self.shared), item.encoded.len() as u32);
        let known = blocking(move || shared.find(&key)).await?;
        match known
            .map(|place| place.pack)
            .filter(|pack| !self.without.contains(pack))
            .or(self.placed.get(&key).copied())
        {
            Some(pack) => need(pack, len),
            None => {
                self.builder.add_manifest(&item.encoded);
                self.placed.insert(key, self.builder.id());
                need(self.builder.id(), len);
                self.write_full().await?;
            }
        }
        Ok(needs)
    }

    fn pace(&self) -> Pace {
        Pace::of(self.shared.remote.health().upload_bytes_per_second)
    }

    /// Whether enough is written to end the batch and announce its paths as durable.
    pub(crate) fn is_batch(&self) -> bool {
        self.written >= self.pace().batch_len()
    }

    async fn write_full(&mut self) -> Result<(), WriteError> {
        if self.builder.len() >= self.pace().pack_len {
            self.write_one().await?;
        }
        Ok(())
    }

    /// Starts uploading the current pack. Waits if too many uploads are in flight.
    async fn write_one(&mut self) -> Result<(), WriteError> {
        while self.writing.len() >= self.pace().uploads_max {
            self.next_written().await?;
        }
        let builder = std::mem::replace(&mut self.builder, PackBuilder::new(random()));
        let pack = builder.finish();
        self.written += pack.bytes.len();
        let shared = Arc::clone(&self.shared);
        self.writing.spawn(async move {
            let key = pack.id.object_key();
            shared
                .remote
                .put(&key, pack.bytes.clone())
                .await
                .map(|()| pack)
        });
        Ok(())
    }

    async fn next_written(&mut self) -> Result<(), WriteError> {
        let Some(written) = self.writing.join_next().await else {
            return Ok(());
        };
        let pack = joined(written)?;
        self.shared.note_len(pack.id, pack.bytes.len() as u64);
        self.shared.add(pack.id, pack.contents).await;
        Ok(())
    }

    /// Waits until everything is written.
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

enum Chunk {
    /// In the bucket, or about to be.
    In(PackId),
    New(bytes::Bytes),
    Lost,
}

/// A path with records to make durable.
pub(crate) struct Item {
    pub(super) key: Key,
    pub(super) dots: Vec<Dot>,
    pub(crate) manifest: Arc<Manifest>,
    pub(crate) encoded: Vec<u8>,
    /// Protects the chunks from local collection.
    pub(super) _lease: attic_store::Lease,
}

/// Chunks read at a time.
const GROUP: usize = 32;
