//! Repairs damaged NARs from peers and the bucket, during a response or after verification.

use std::ops::Range;
use std::sync::Arc;

use attic_p2p::ids::CacheId;
use attic_p2p::wire::Priority;
use attic_store::{BlockReader, FileHash, NarHash, NarReader, StoreError};
use bytes::Bytes;
use futures::{StreamExt, stream};

use crate::service::Services;
use crate::sys::log::chain;
use crate::sys::task::blocking;

/// Resumes a response at a corrupt block after refetching its NAR.
///
/// Only damaged chunks are fetched. The client just sees a pause until the NAR is verified: its
/// bytes are the same from every source.
pub(crate) struct Mender {
    pub(crate) services: Arc<Services>,
    pub(crate) cache: CacheId,
    pub(crate) nar_hash: NarHash,
    /// Hash of the frames already partly sent.
    pub(crate) file_hash: FileHash,
    pub(crate) form: ServedForm,
    /// File offset at which the response ends.
    pub(crate) end: u64,
}

impl Mender {
    /// The next block with `left` bytes to go; the old reader and its error, if no peer helps.
    pub(crate) async fn read_on(self, left: u64, reader: BlockReader, error: StoreError) -> Block {
        let nar = fetch(&self.services, self.cache, self.nar_hash, Priority::Client).await;
        // A NAR that is framed differently cannot continue the response.
        let Some(nar) = nar.filter(|nar| nar.row().file_hash == self.file_hash) else {
            return (reader, Err(error));
        };
        tracing::info!(nar = %self.nar_hash, "repaired damaged NAR");
        let range = self.end - left..self.end;
        let read = blocking(move || {
            let mut reader = self.form.read(&nar, range);
            let block = reader.next_block();
            (reader, block)
        });
        read.await
    }
}

/// Refetches the damaged chunks of `nars`. Returns the number of NARs repaired.
pub(crate) async fn fetch_all(services: &Arc<Services>, nars: Vec<NarHash>) -> u64 {
    let caches = services.local.caches.snapshot();
    let shared = caches.values().filter_map(|cache| cache.settings.shared_as);
    let shared = &Vec::from_iter(shared);
    let repairs = stream::iter(nars).map(|nar| async move {
        for cache in shared {
            let repaired = fetch(services, *cache, nar, Priority::Background).await;
            if repaired.is_some() {
                return 1;
            }
        }
        0
    });
    let repaired: Vec<u64> = repairs.buffer_unordered(FETCHED_AT_ONCE).collect().await;
    repaired.iter().sum()
}

/// Fetches a NAR from peers or the bucket; `None` if unavailable.
async fn fetch(
    services: &Arc<Services>,
    cache: CacheId,
    nar_hash: NarHash,
    priority: Priority,
) -> Option<NarReader> {
    let mesh = services.mesh.started().await?;
    let record = mesh.finder.nar(cache, nar_hash).await?;
    let bucket = mesh.bucket.as_ref();
    let is_in_bucket = || bucket.is_some_and(|bucket| bucket.has(&record.manifest));
    if mesh.finder.sources(&nar_hash).is_empty() && !is_in_bucket() {
        return None;
    }
    let fetched = async { mesh.fetch(record, priority)?.landed().await };
    if let Err(error) = fetched.await {
        tracing::warn!(nar = %nar_hash, cause = chain(&error), "damaged NAR not repaired");
        return None;
    }
    let store = services.local.store.clone();
    blocking(move || store.open_nar(&nar_hash)).await.ok()?
}

/// How the bytes of a NAR are sent.
#[derive(Clone, Copy)]
pub(crate) enum ServedForm {
    Frames,
    Plain,
}

impl ServedForm {
    pub(crate) fn read(self, nar: &NarReader, range: Range<u64>) -> BlockReader {
        match self {
            ServedForm::Frames => nar.frames(range),
            ServedForm::Plain => nar.plain(range),
        }
    }
}

/// The result of a read, with the reader handed back.
pub(crate) type Block = (BlockReader, Result<Option<Bytes>, StoreError>);

/// Concurrent repairs after a verification.
const FETCHED_AT_ONCE: usize = 4;
