//! The build logs and realisations of the cluster's paths.
//!
//! A writer announces each with its hash. Every member that promises the path fetches it, and any
//! member may serve it. It is deleted with its path.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::record::{Attachment, Record};
use attic_store::StorePathHash;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::caches::SharedCache;
use crate::cluster::deletion::{Deletion, may_delete};
use crate::cluster::directory::view::PathKey;
use crate::cluster::network::context::ClusterContext;
use crate::cluster::paths::promises::Promises;
use crate::cluster::paths::rounds::path_queue;
use crate::cluster::replica::share_error::ShareError;
use crate::cluster::replica::writer::{Commit, LogWriter, Writes};
use crate::cluster::requests::blobs::BLOB_LEN_MAX;
use crate::local::attachments::is_attachment;
use crate::sys::work_queue::WorkQueue;

/// Its methods block.
pub(crate) struct Attachments {
    pub(crate) context: ClusterContext,
    pub(crate) promises: Arc<Promises>,
    /// The paths whose attachments may have to be announced, fetched or deleted.
    pub(crate) due: WorkQueue<PathKey>,
    /// Notified when that may hold for any path.
    pub(crate) review_due: Notify,
    /// The paths of the last uploads, the oldest first.
    fresh: Mutex<VecDeque<(PathKey, Instant)>>,
}

/// What is left to do about the attachments of a path.
pub(crate) enum Chore {
    Fetch(Vec<Attachment>),
    /// The path is not stored here.
    HandOver,
    Wait,
}

impl Attachments {
    pub(crate) fn new(promises: Arc<Promises>) -> Attachments {
        Attachments {
            context: promises.context.clone(),
            promises,
            due: path_queue(),
            review_due: Notify::new(),
            fresh: Mutex::default(),
        }
    }

    /// An upload was tied to the path.
    pub(crate) fn attached(&self, path: PathKey) {
        let mut fresh = self.fresh.lock();
        if fresh.len() == FRESH_MAX {
            fresh.pop_front();
        }
        fresh.push_back((path, Instant::now()));
        self.due.add(path);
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

    /// The path was announced, promised or removed.
    pub(crate) fn path_changed(&self, path: PathKey) {
        let (id, hash) = path;
        let local = &self.context.local;
        let Some(cache) = local.caches.find_shared(&id) else {
            return;
        };
        let is_announced = self.context.view.directory().has_attachments(id, hash);
        if is_announced
            || !local
                .store
                .attachments(&cache.name, &hash)
                .is_ok_and(|stored| stored.is_empty())
        {
            self.due.add(path);
        }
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

    /// Finds the paths whose attachments differ from the directory. Reads none of their bytes.
    pub(crate) fn review(&self) -> Result<(), ShareError> {
        let ClusterContext { local, view, .. } = &self.context;
        for cache in local.caches.shared() {
            let mut hashes = local.store.paths_with_attachments(&cache.name)?;
            hashes.extend(view.directory().paths_with_attachments(cache.id));
            for hash in hashes {
                let stored = local.store.attachments(&cache.name, &hash)?;
                let is_due = if self.keeps(&cache, &hash)? {
                    let announced = self.announced(&cache, &hash)?;
                    announced.len() != stored.len()
                        || !stored
                            .iter()
                            .all(|blob| announced.iter().any(|record| record.key == blob.key))
                } else {
                    !stored.is_empty()
                };
                if is_due {
                    self.due.add((cache.id, hash));
                }
            }
        }
        Ok(())
    }

    /// Announces or deletes the attachments of a path, and returns the work that needs another member.
    pub(crate) fn follow(
        &self,
        cache: &SharedCache,
        hash: &StorePathHash,
    ) -> Result<Option<Chore>, ShareError> {
        let ClusterContext { local, view, .. } = &self.context;
        if cache.settings.left.is_some() || view.cache(cache.id).is_none() {
            return Ok(Some(Chore::Wait));
        }
        self.announce(cache, hash)?.detach();
        let stored = local.store.attachments(&cache.name, hash)?;
        if self.keeps(cache, hash)? {
            let mut missing = self.announced(cache, hash)?;

            missing.retain(|record| stored.iter().all(|blob| blob.key != record.key));
            return Ok((!missing.is_empty()).then_some(Chore::Fetch(missing)));
        }
        if stored.is_empty() || local.store.listed_path(&cache.name, hash)?.is_some() {
            return Ok(None);
        }
        if view.is_announced(cache.id, hash) {
            return Ok(Some(Chore::HandOver));
        }
        if may_delete(&self.context, Deletion::Unrecorded).is_err() {
            return Ok(Some(Chore::Wait));
        }
        local.store.detach(&cache.name, &[*hash])?;
        Ok(None)
    }

    /// Announces the stored attachments of a live path that no record vouches for.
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
        // A record must not make this node write any other object.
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
