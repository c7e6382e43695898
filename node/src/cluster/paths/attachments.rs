//! Announces and tracks the attachments of the cluster's paths.
//!
//! A member that may write the cache announces each attachment with its hash. Every member that has promised the path
//! fetches the attachment, and any member may serve it. An attachment is deleted with its path.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::record::{Attachment, Record};
use attic_store::StorePathHash;
use parking_lot::Mutex;

use crate::caches::SharedCache;
use crate::cluster::context::ClusterContext;
use crate::cluster::log_writer::PendingCommit;
use crate::cluster::paths::promises::PromiseLedger;
use crate::cluster::replica::change_error::LogChangeError;
use crate::cluster::requests::blobs::BLOB_LEN_MAX;
use crate::directory::view::PathKey;
use crate::local_node::attachments::is_attachment;

/// Compares this node's attachments with those in the directory, and announces them. The `PathPlanner`, which handles
/// queued paths, and `jobs/copies/attachments.rs`, which does the transfers, call it. The methods block on the disk.
pub(crate) struct AttachmentTracker {
    context: ClusterContext,
    promises: Arc<PromiseLedger>,
    /// The paths that recently got an attachment, the oldest first.
    recent_uploads: Mutex<VecDeque<(PathKey, Instant)>>,
}

impl AttachmentTracker {
    pub(crate) fn new(context: ClusterContext, promises: Arc<PromiseLedger>) -> Self {
        Self {
            context,
            promises,
            recent_uploads: Mutex::default(),
        }
    }

    /// Records that an upload was attached to the path, and queues the path so that the upload is announced.
    pub(crate) fn record_upload(&self, path: PathKey) {
        let mut recent_uploads = self.recent_uploads.lock();
        if recent_uploads.len() == RECENT_UPLOADS_MAX {
            recent_uploads.pop_front();
        }
        recent_uploads.push_back((path, Instant::now()));
        self.context.queue.paths.add(path);
    }

    /// Returns the paths with uploads that other members may not have fetched yet.
    pub(crate) fn recent_uploads(&self) -> Vec<PathKey> {
        let recent_uploads = self.recent_uploads.lock();
        recent_uploads
            .iter()
            .filter(|(_, at)| at.elapsed() < RECENT_UPLOAD_TTL)
            .map(|(path, _)| *path)
            .collect()
    }

    pub(crate) fn paths_with_attachments(&self) -> Result<Vec<PathKey>, LogChangeError> {
        let local = &self.context.local;
        let mut paths = Vec::new();
        for cache in local.caches.shared() {
            let hashes = local.store.paths_with_attachments(&cache.name)?;
            paths.extend(hashes.into_iter().map(|hash| (cache.id, hash)));
        }
        Ok(paths)
    }

    /// Queues the paths whose stored attachments differ from the directory. It does not read their contents.
    pub(crate) fn queue_mismatched_paths(&self) -> Result<(), LogChangeError> {
        let ClusterContext { local, view, .. } = &self.context;
        for cache in local.caches.shared() {
            let mut hashes = local.store.paths_with_attachments(&cache.name)?;
            hashes.extend(view.directory().paths_with_attachments(cache.id));
            for hash in hashes {
                let stored = local.store.attachments(&cache.name, &hash)?;
                let has_path = local.store.listed_path(&cache.name, &hash)?.is_some();
                // A promised path must have exactly the announced attachments. Another stored path, even a damaged one,
                // must have either those or none. A path that is not stored must have none.
                let is_due =
                    if self.is_promised_here(&cache, &hash)? || (has_path && !stored.is_empty()) {
                        let announced = self.announced(&cache, &hash)?;
                        announced.len() != stored.len()
                            || !stored
                                .iter()
                                .all(|blob| announced.iter().any(|record| record.key == blob.key))
                    } else {
                        !stored.is_empty()
                    };
                // Adding a path that is already queued would reset its backoff.
                let queue = &self.context.queue.paths;
                if is_due && !queue.contains(&(cache.id, hash)) {
                    queue.add((cache.id, hash));
                }
            }
        }
        Ok(())
    }

    /// Announces a path's stored attachments that have no record yet, unless they are too long to send. Does nothing if
    /// the path is not in the directory, or this node may not write the cache or lacks its key (`may_append_for`).
    pub(crate) fn announce(
        &self,
        cache: &SharedCache,
        hash: &StorePathHash,
    ) -> Result<PendingCommit, LogChangeError> {
        let ClusterContext {
            local, view, log, ..
        } = &self.context;
        let mut commit = PendingCommit::default();
        if !log.may_write(cache.id)
            || !log.may_append_for(cache)
            || !view.is_announced(cache.id, hash)
        {
            return Ok(commit);
        }
        for blob in local.store.attachments(&cache.name, hash)? {
            if blob.len > BLOB_LEN_MAX as u64 {
                continue;
            }
            let Some(bytes) = local.store.blob(&cache.name, &blob.key)? else {
                continue;
            };
            let record = Attachment {
                cache: cache.id,
                path: *hash,
                key: blob.key,
                len: blob.len,
                digest: *blake3::hash(&bytes).as_bytes(),
            };
            if !self.announced(cache, hash)?.contains(&record) {
                commit.add(log.append_for(cache, vec![Record::Attachment(record)]));
            }
        }
        Ok(commit)
    }

    pub(crate) fn announced(
        &self,
        cache: &SharedCache,
        hash: &StorePathHash,
    ) -> Result<Vec<Attachment>, LogChangeError> {
        let view = &self.context.view;
        let mut records =
            view.read(|directory, log| directory.attachments(log, cache.id, *hash))?;
        // A record must not be able to make this node write an object that is not an attachment.
        records.retain(|record| is_attachment(&record.key));
        Ok(records)
    }

    pub(crate) fn is_promised_here(
        &self,
        cache: &SharedCache,
        hash: &StorePathHash,
    ) -> Result<bool, LogChangeError> {
        let row = self.context.local.store.path(&cache.name, hash)?;
        Ok(row.is_some_and(|row| self.promises.has_promised(cache.id, &row)))
    }
}

const RECENT_UPLOAD_TTL: Duration = Duration::from_secs(60);
const RECENT_UPLOADS_MAX: usize = 4096;
