//! Announces and tracks *attachments*: the build logs and realisations that belong to the cluster's paths.
//!
//! A writer announces each attachment with its hash. Every member that has promised to keep the path fetches it, and
//! any member may serve it. An attachment is deleted with its path.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::record::{Attachment, Record};
use attic_store::StorePathHash;
use parking_lot::Mutex;

use crate::caches::SharedCache;
use crate::cluster::directory::view::PathKey;
use crate::cluster::network::context::ClusterContext;
use crate::cluster::paths::promises::Promises;
use crate::cluster::replica::share_error::ShareError;
use crate::cluster::replica::writer::{Commit, LogWriter, Writes};
use crate::cluster::requests::blobs::BLOB_LEN_MAX;
use crate::local::attachments::is_attachment;

/// Compares this node's attachments with those in the directory, and announces them. The planner and
/// `jobs/copies/attachments.rs` call it; the latter does the transfers. The methods block on the disk.
pub(crate) struct Attachments {
    pub(crate) context: ClusterContext,
    pub(crate) promises: Arc<Promises>,
    /// The paths that recently got an attachment, the oldest first.
    fresh: Mutex<VecDeque<(PathKey, Instant)>>,
}

impl Attachments {
    pub(crate) fn new(promises: Arc<Promises>) -> Attachments {
        Attachments {
            context: promises.context.clone(),
            promises,
            fresh: Mutex::default(),
        }
    }

    /// Records that an upload was attached to the path, and queues the path so that the upload is announced.
    pub(crate) fn attached(&self, path: PathKey) {
        let mut fresh = self.fresh.lock();
        if fresh.len() == FRESH_MAX {
            fresh.pop_front();
        }
        fresh.push_back((path, Instant::now()));
        self.promises.queue.paths.add(path);
    }

    /// The paths with uploads that other members may not have fetched yet.
    pub(crate) fn fresh(&self) -> Vec<PathKey> {
        let fresh = self.fresh.lock();
        fresh
            .iter()
            .filter(|(_, at)| at.elapsed() < FRESH_FOR)
            .map(|(path, _)| *path)
            .collect()
    }

    /// All paths that have attachments on this node.
    pub(crate) fn stored(&self) -> Result<Vec<PathKey>, ShareError> {
        let local = &self.context.local;
        let mut paths = Vec::new();
        for cache in local.caches.shared() {
            let hashes = local.store.paths_with_attachments(&cache.name)?;
            paths.extend(hashes.into_iter().map(|hash| (cache.id, hash)));
        }
        Ok(paths)
    }

    /// Queues the paths whose stored attachments differ from the directory. It does not read their contents.
    pub(crate) fn review(&self) -> Result<(), ShareError> {
        let ClusterContext { local, view, .. } = &self.context;
        for cache in local.caches.shared() {
            let mut hashes = local.store.paths_with_attachments(&cache.name)?;
            hashes.extend(view.directory().paths_with_attachments(cache.id));
            for hash in hashes {
                let stored = local.store.attachments(&cache.name, &hash)?;
                let is_listed = local.store.listed_path(&cache.name, &hash)?.is_some();
                let is_due = if self.keeps(&cache, &hash)? || (is_listed && !stored.is_empty()) {
                    let announced = self.announced(&cache, &hash)?;
                    announced.len() != stored.len()
                        || !stored
                            .iter()
                            .all(|blob| announced.iter().any(|record| record.key == blob.key))
                } else {
                    !stored.is_empty()
                };
                // Adding a path that is already queued would reset its backoff.
                let queue = &self.promises.queue.paths;
                if is_due && !queue.contains(&(cache.id, hash)) {
                    queue.add((cache.id, hash));
                }
            }
        }
        Ok(())
    }

    /// Announces those stored attachments of a live path that have no matching record yet.
    pub(crate) fn announce(
        &self,
        cache: &SharedCache,
        hash: &StorePathHash,
    ) -> Result<Commit, ShareError> {
        let ClusterContext { local, view, .. } = &self.context;
        let writer = self.writer();
        let mut commit = Commit::default();
        if !writer.is_accepted(cache.id)
            || !writer.can_append_for(cache)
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
                commit.add(writer.append_for(cache, vec![Record::Attachment(record)]));
            }
        }
        Ok(commit)
    }

    pub(crate) fn announced(
        &self,
        cache: &SharedCache,
        hash: &StorePathHash,
    ) -> Result<Vec<Attachment>, ShareError> {
        let view = &self.context.view;
        let mut records =
            view.read(|directory, log| directory.attachments(log, cache.id, *hash))?;
        // A record must not be able to make this node write an object that is not an attachment.
        records.retain(|record| is_attachment(&record.key));
        Ok(records)
    }

    /// Whether this node stores the path, and has promised it.
    pub(crate) fn keeps(
        &self,
        cache: &SharedCache,
        hash: &StorePathHash,
    ) -> Result<bool, ShareError> {
        let row = self.context.local.store.path(&cache.name, hash)?;
        Ok(row.is_some_and(|row| self.promises.has_given(cache.id, &row)))
    }
}

impl Writes for Attachments {
    fn writer(&self) -> &LogWriter {
        &self.promises.writer
    }
}

const FRESH_FOR: Duration = Duration::from_secs(60);
const FRESH_MAX: usize = 4096;
