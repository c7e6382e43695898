//! Tracks this node's promises. A promise covers one version of a path, and binds this node until another member or the
//! bucket has it. Only promised copies count.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use attic_p2p::copies::{RivalAvailability, SweepDepth};
use attic_p2p::handover::PathHandover;
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::record::{self, PathRecord, Record, VersionTag};
use attic_store::record::PathRow;
use attic_store::{StoreError, StorePathHash};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::RwLock;

use crate::caches::SharedCache;
use crate::caches::rows::for_each_row;
use crate::cluster::context::ClusterContext;
use crate::cluster::log_writer::{CommitError, PendingCommit};
use crate::cluster::network::path_version::PathVersion;
use crate::cluster::replica::change_error::log_failure;
use crate::directory::view::PathKey;
use crate::sys::task::spawn;

pub(crate) mod bucket_copies;
pub(crate) mod capacity;
pub(crate) mod shortage;

/// Gives and withdraws this node's promises. It keeps, in memory, the changes that have not reached the log yet. The
/// methods block, unless they are async.
///
/// A pushed path is promised when it is announced, and any other when the node is asked to keep it. Code that deletes
/// or replaces a path withdraws the promise. The workers in `jobs/copies` make the other calls.
///
/// These invariants always hold:
///
/// - A promise is binding from the moment it is given until the log has its withdrawal.
/// - A member gets a promise only for a version that is stored intact, and none while that version is being handed over
///   or withdrawn, or while this node is leaving.
/// - A promise is withdrawn only if a successor has confirmed its own, or the version is no longer stored intact. The
///   next [`withdraw_broken`](Self::withdraw_broken) finds evicted and damaged paths.
pub(crate) struct PromiseLedger {
    context: ClusterContext,
    /// This is locked for writing while this node leaves the cluster.
    pub(crate) leaving: RwLock<()>,
    unlogged: Arc<Mutex<UnloggedChanges>>,
}

/// The promises, handovers and withdrawals that the log does not have yet. Only this file changes them.
#[derive(Default)]
struct UnloggedChanges {
    /// Each promise, with the number of calls that still wait for the log to take it.
    promised: BTreeMap<(CacheId, VersionTag), usize>,
    /// Promises that are being handed over.
    handovers: BTreeMap<PathKey, PathHandover>,
    withdrawn: BTreeSet<(CacheId, VersionTag)>,
}

/// Resolves when the log has a record, or has refused it. Dropping it does not cancel the write.
pub(crate) type LogWriteFuture = BoxFuture<'static, Result<(), CommitError>>;

impl PromiseLedger {
    pub(crate) fn new(context: ClusterContext) -> Self {
        Self {
            leaving: RwLock::default(),
            unlogged: Arc::default(),
            context,
        }
    }

    /// Returns whether this node gives no promises, because it is leaving or will soon.
    pub(crate) fn is_leaving(&self) -> bool {
        self.context.is_ci_job || self.leaving.try_read().is_err()
    }

    /// Returns the number of promises in this node's log. This scans all of them.
    pub(crate) fn count_promises(&self) -> usize {
        let directory = self.context.view.directory();
        let caches = directory.caches().into_iter();
        caches
            .map(|cache| directory.promised_by(self.context.me, cache.id).len())
            .sum()
    }

    /// Returns whether the log has this node's promise for a stored path.
    pub(crate) fn is_promised(&self, cache: CacheId, row: &PathRow) -> bool {
        let directory = self.context.view.directory();
        directory.has_promised(self.context.me, cache, PathVersion::of(&row.info).tag())
    }

    /// Works like `is_promised`, but is also true while the promise is on its way into the log.
    pub(crate) fn has_promised(&self, cache: CacheId, row: &PathRow) -> bool {
        // This set must be read before the directory, because a promise leaves it once the directory has it.
        let key = (cache, PathVersion::of(&row.info).tag());
        let is_unlogged = self.unlogged.lock().promised.contains_key(&key);
        is_unlogged || self.is_promised(cache, row)
    }

    /// Returns the availability of the rival in `record`, which wins over the version stored here.
    pub(crate) fn rival(&self, record: &PathRecord) -> RivalAvailability {
        let version = PathVersion::of(&record.info);
        let members = self.context.cache_members(record.cache);
        members.rival(&self.context.view.directory(), version.hash, version.nar)
    }

    /// Returns whether this node has promised a stored path, or may have its last copy.
    pub(crate) fn must_keep(&self, cache: CacheId, row: &PathRow) -> bool {
        if self.has_promised(cache, row) {
            return true;
        }
        let PathVersion { hash, nar } = PathVersion::of(&row.info);
        let members = self.context.cache_members(cache);
        let directory = self.context.view.directory();
        members.must_keep(&directory, &members.copies(&directory, hash, nar))
    }

    /// Promises those `versions` that are stored intact and are not being handed over or withdrawn. Returns them, and a
    /// future that resolves when the log has the promises.
    pub(crate) fn promise(
        &self,
        cache: &SharedCache,
        versions: &[PathVersion],
    ) -> Result<(Vec<PathVersion>, LogWriteFuture), StoreError> {
        // The logs are synced first. Otherwise a crash could lose the path's record, and the path would be deleted.
        if versions.is_empty() || log_failure(self.context.view.sync_logs()).is_none() {
            return Ok((Vec::new(), Box::pin(async { Ok(()) })));
        }
        let store = &self.context.local.store;
        let mut promised = Vec::new();
        // No path may be evicted between the check and the promise.
        store.with_eviction_blocked(|| {
            for version in versions {
                let row = store.path(&cache.name, &version.hash)?;
                let mut unlogged = self.unlogged.lock();
                let handover = unlogged.handovers.get(&(cache.id, version.hash));
                let mut handover = handover.copied().unwrap_or_default();
                let key = (cache.id, version.tag());
                if row.is_some_and(|row| PathVersion::of(&row.info) == *version)
                    && !self.is_leaving()
                    && handover.try_promise()
                    && !unlogged.withdrawn.contains(&key)
                {
                    *unlogged.promised.entry(key).or_default() += 1;
                    promised.push(*version);
                }
            }
            Ok::<_, StoreError>(())
        })?;
        let tags: Vec<VersionTag> = promised.iter().map(|version| version.tag()).collect();
        let mut new = tags.clone();
        let directory = self.context.view.directory();
        new.retain(|tag| !directory.has_promised(self.context.me, cache.id, *tag));
        drop(directory);
        let commit = self.append(cache, &new, Record::Promise);
        let id = cache.id;
        let logged = self.after_log_write(commit, move |unlogged| {
            // This call no longer waits. An entry stays only while other calls do.
            for tag in tags {
                if let Some(count @ 2..) = unlogged.promised.remove(&(id, tag)) {
                    unlogged.promised.insert((id, tag), count - 1);
                }
            }
        });
        Ok((promised, logged))
    }

    /// Moves the promise for a stored path, if there is one, to the version that has replaced it.
    pub(crate) fn transfer_promise(
        &self,
        cache: &SharedCache,
        replaced: PathRow,
        version: PathVersion,
    ) -> Result<(), StoreError> {
        if self.has_promised(cache.id, &replaced) {
            drop(self.promise(cache, &[version])?);
        }
        // The sweep retracts this node's announcement that it has the replaced NAR.
        self.context.queue.request_sweep(SweepDepth::Store);
        self.withdraw_deleted(cache, &[replaced])
    }

    /// Marks promised paths as being handed over. `promise` then refuses them, so two nodes cannot each rely on the
    /// other. Returns only the newly marked paths, because the end of one handover must not clear the mark of another.
    pub(crate) fn begin_handover(
        &self,
        cache: CacheId,
        mut versions: Vec<PathVersion>,
    ) -> Vec<PathVersion> {
        let mut unlogged = self.unlogged.lock();
        versions.retain(|version| !unlogged.handovers.contains_key(&(cache, version.hash)));
        for version in &versions {
            let is_promised = true;
            let mut handover = PathHandover::restored(is_promised);
            handover.begin_request();
            unlogged.handovers.insert((cache, version.hash), handover);
        }
        versions
    }

    /// Cancels the handover of paths that are being pushed here, so that this node keeps its promises for them.
    pub(crate) fn cancel_handover(&self, cache: CacheId, hashes: &[StorePathHash]) {
        let mut unlogged = self.unlogged.lock();
        for hash in hashes {
            if let Some(handover) = unlogged.handovers.get_mut(&(cache, *hash)) {
                handover.cancel();
            }
        }
    }

    /// Ends handovers, and withdraws the promises for which a successor has confirmed its own.
    pub(crate) fn end_handover(
        &self,
        cache: &SharedCache,
        successors: &[(PathVersion, Option<NodeId>)],
    ) -> LogWriteFuture {
        let members = self.context.cache_members(cache.id);
        let mut tags = Vec::new();
        let mut unlogged = self.unlogged.lock();
        for (version, successor) in successors {
            let Some(mut handover) = unlogged.handovers.remove(&(cache.id, version.hash)) else {
                continue;
            };
            handover.record_reply(*successor);
            // The promise stays if the handover was cancelled, found no successor, or found one that has been absent
            // too long to count. `false` ignores whether this node pushed the path, as only the promise is at stake.
            if !handover.must_keep(false, |node| members.is_counted(node))
                && unlogged.withdraw(cache.id, version.tag())
            {
                tags.push(version.tag());
            }
        }
        drop(unlogged);
        self.append_withdrawals(cache, tags)
    }

    /// Withdraws the promises for paths that were just deleted.
    pub(crate) fn withdraw_deleted(
        &self,
        cache: &SharedCache,
        rows: &[PathRow],
    ) -> Result<(), StoreError> {
        let mut tags = Vec::new();
        for row in rows.iter().filter(|row| self.is_promised(cache.id, row)) {
            let version = PathVersion::of(&row.info);
            let stored = self.context.local.store.path(&cache.name, &version.hash)?;
            if stored.is_none_or(|row| PathVersion::of(&row.info) != version)
                && self.unlogged.lock().withdraw(cache.id, version.tag())
            {
                tags.push(version.tag());
            }
        }
        if tags.len() < rows.len() {
            // The paths without a withdrawal may have a promise on its way into the log. The sweep withdraws it.
            self.context.queue.request_sweep(SweepDepth::Store);
        }
        drop(self.append_withdrawals(cache, tags));
        Ok(())
    }

    /// Withdraws all promises whose path is evicted, damaged or replaced. This scans all paths.
    pub(crate) fn withdraw_broken(&self) -> Result<(), StoreError> {
        let ClusterContext { local, view, .. } = &self.context;
        for cache in local.caches.shared() {
            // This is read before the scan, so that a path that arrives during the scan does not lose its promise.
            let mut broken = view.directory().promised_by(self.context.me, cache.id);
            if broken.is_empty() || !self.context.log.may_append_for(&cache) {
                continue;
            }
            let mut intact = Vec::new();
            for_each_row(&local.store, &cache, |row| {
                if !local.store.is_damaged(&row.info.nar_hash) {
                    intact.push(PathVersion::of(&row.info).tag());
                }
                Ok(())
            })?;
            intact.sort_unstable();
            broken.retain(|tag| intact.binary_search(tag).is_err());
            let mut unlogged = self.unlogged.lock();
            broken.retain(|tag| unlogged.withdraw(cache.id, *tag));
            drop(unlogged);
            drop(self.append_withdrawals(&cache, broken));
        }
        Ok(())
    }

    /// Appends the withdrawals that [`UnloggedChanges::withdraw`] has allowed.
    fn append_withdrawals(&self, cache: &SharedCache, tags: Vec<VersionTag>) -> LogWriteFuture {
        let commit = self.append(cache, &tags, Record::Withdraw);
        let id = cache.id;
        self.after_log_write(commit, move |unlogged| {
            for tag in tags {
                unlogged.withdrawn.remove(&(id, tag));
            }
        })
    }

    fn append(
        &self,
        cache: &SharedCache,
        tags: &[VersionTag],
        record: fn(record::PromiseRecord) -> Record,
    ) -> PendingCommit {
        let mut commit = PendingCommit::default();
        for versions in tags.chunks(VERSIONS_MAX) {
            let promises = record::PromiseRecord {
                cache: cache.id,
                versions: versions.to_vec(),
            };
            commit.add(self.context.log.append_for(cache, vec![record(promises)]));
        }
        commit
    }

    /// Runs `end` once the log has accepted or refused a commit, even if the returned future is dropped.
    fn after_log_write(
        &self,
        commit: PendingCommit,
        end: impl FnOnce(&mut UnloggedChanges) + Send + 'static,
    ) -> LogWriteFuture {
        let unlogged = Arc::clone(&self.unlogged);
        let task = spawn(async move {
            let result = commit.wait_unbounded().await;
            end(&mut unlogged.lock());
            result
        });
        Box::pin(async move { task.await.unwrap_or(Err(CommitError::Stopped)) })
    }
}

impl UnloggedChanges {
    /// Registers a withdrawal. Returns false if a withdrawal or a new promise is already in flight for this version.
    fn withdraw(&mut self, cache: CacheId, tag: VersionTag) -> bool {
        !self.promised.contains_key(&(cache, tag)) && self.withdrawn.insert((cache, tag))
    }
}

const VERSIONS_MAX: usize = 512;
