//! Uploads durable paths once more. Garbage collection does this to empty packs that are mostly garbage, and to replace
//! packs that were lost.

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_p2p::ids::RecordId;
use attic_p2p::record::PathRecord;
use attic_store::PackId;
use attic_store::manifest::Manifest;

use crate::caches::announced_nar::AnnouncedNar;
use crate::directory::view::PathKey;
use crate::jobs::bucket::backlog::WriteError;
use crate::jobs::bucket::nar_downloader::download;
use crate::jobs::bucket::packing::PathToUpload;
use crate::jobs::bucket::uploader::{BucketUploader, PrepareOutcome};

impl BucketUploader {
    /// Rewrites durable paths so that they need no pack in `excluded`, and skips those that are unavailable. Returns
    /// the paths that it has written: none until the journal is open. After an error, all are as durable as before.
    pub(crate) async fn rewrite(
        self: &Arc<Self>,
        keys: &BTreeSet<PathKey>,
        excluded: &BTreeSet<PackId>,
    ) -> Result<BTreeSet<PathKey>, WriteError> {
        let mut written = BTreeSet::new();
        let Some(journal) = self.journal.get() else {
            return Ok(written);
        };
        // Only a repair passes no packs to empty. The bucket has then lost the data, so it cannot be the source.
        let is_in_bucket = !excluded.is_empty();
        let mut keys = keys.iter().copied().peekable();
        while keys.peek().is_some() {
            let mut items = Vec::new();
            while let Some(&key) = keys.peek() {
                match self.prepare_for_rewrite(key, is_in_bucket).await? {
                    PrepareOutcome::Ready(item) => items.push(*item),
                    // A download was tried and has failed, perhaps for lack of space, as `items` keep their chunks on
                    // the disk (by a lease). So they are written first, and this path is then tried again.
                    PrepareOutcome::NeedsDownload(..) if !items.is_empty() => break,
                    PrepareOutcome::NeedsDownload(..) | PrepareOutcome::Skipped => {}
                }
                keys.next();
            }
            written.extend(items.iter().map(|item| item.key));
            for unwritten in self.write(journal, items, excluded).await? {
                written.remove(&unwritten);
            }
        }
        Ok(written)
    }

    /// Loads a path's manifest from the local store, or else from the bucket, or else after downloading the path.
    async fn prepare_for_rewrite(
        self: &Arc<Self>,
        key: PathKey,
        is_in_bucket: bool,
    ) -> Result<PrepareOutcome, WriteError> {
        let prepare =
            move |uploader: &Self| uploader.prepare(key, uploader.context.view.dots(key.0, &key.1));
        let (record, dots) = match self.blocking(prepare).await? {
            PrepareOutcome::NeedsDownload(record, dots) => (record, dots),
            prepared => return Ok(prepared),
        };
        if is_in_bucket && let Some(item) = self.prepare_from_bucket(key, &record, dots).await {
            return Ok(PrepareOutcome::Ready(Box::new(item)));
        }
        download(&self.paths, record).await;
        Ok(self.blocking(prepare).await?)
    }

    /// Prepares a path from the manifest in the bucket. Returns `None` if nothing shows that the path's cache is
    /// entitled to that NAR: a record may name another cache's private NAR by its hash.
    async fn prepare_from_bucket(
        self: &Arc<Self>,
        key: PathKey,
        record: &PathRecord,
        dots: Vec<RecordId>,
    ) -> Option<PathToUpload> {
        let announced = AnnouncedNar::of(record);
        let may_reuse = self.blocking(move |uploader| uploader.provenance.may_reuse(&announced));
        if !may_reuse.await {
            return None;
        }
        let encoded = self.bucket.read_manifest(record.manifest).await.ok()??;
        Some(PathToUpload {
            key,
            dots,
            manifest: Manifest::decode(&encoded).ok()?,
            encoded: encoded.to_vec(),
            _lease: self.context.local.store.lease(),
        })
    }
}
