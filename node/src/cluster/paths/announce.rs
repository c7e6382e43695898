//! Announces this node's paths, each with a promise, and their removal.
//!
//! A path is added to the [outbox](Outbox), then committed to the store, announced, and cleared from the outbox once
//! the log has it. A node without write access announces nothing, since peers would ignore it. Paths of a private cache
//! stay in the outbox until the key that encrypts their records is available.
//!
//! Pushing an existing path announces it again, even if this node announced it before. A concurrent removal may cover
//! all earlier records, and the new push must survive it. So each push gets its own record, unless that of an earlier
//! push is still unwritten. A record takes 350 to 550 bytes, and supersedes this node's previous one, which the log's
//! next compaction drops. The paths of one request share one outbox write, which is synced before the response, and
//! their records are written together. A client that pushes faster than the log is written waits. The paths that a push
//! only needs can often do without a new record; see [`references`].
//!
//! Any announcement that is not a push is a [repeat](AnnounceCause::Repeated). It is written only if the cluster has
//! neither the path nor a removal since its push; an expiry does not count as a removal. [`returns`] has the exception.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::copies::SweepDepth;
use attic_p2p::directory::PathStatus;
use attic_p2p::ids::{CacheId, ManifestId};
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{NarTag, OriginalPush, PathRecord, PromiseRecord, Record, VersionTag};
use attic_store::record::PathRow;
use attic_store::{StoreError, StorePathHash};
use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::Notify;

use crate::caches::SharedCache;
use crate::caches::announce::{ANNOUNCE_BATCH_LEN, AnnounceCause};
use crate::cluster::context::ClusterContext;
use crate::cluster::membership::members::now;
use crate::cluster::paths::outbox::{Outbox, OutboxEntries};
use crate::cluster::paths::promises::PromiseLedger;
use crate::cluster::provenance::is_upstream;
use crate::cluster::replica::change_error::LogChangeError;
use crate::directory::view::PathKey;
use crate::sys::clock::is_within;
use crate::sys::expiring_map::ExpiringSet;
use crate::sys::log::chain;

pub(crate) mod paged;
mod publishing;
mod references;
mod removal;
mod returns;
mod stored_nars;

/// Writes this node's path records. Caches call it for each push, the `PathPlanner` calls it to repeat or delete paths,
/// and a background job retries what is left in the outbox. The methods block, so call them on the blocking pool.
pub(crate) struct PathAnnouncer {
    context: ClusterContext,
    promises: Arc<PromiseLedger>,
    /// This lock is held while the outbox file is synced.
    outbox: Mutex<Outbox>,
    /// The outbox's entries, which can be read without waiting for that lock.
    pending: Arc<RwLock<OutboxEntries>>,
    /// This lock is held while a page of a newly shared cache is announced, or its cursor is reset.
    paging_lock: Mutex<()>,
    /// These two wake the jobs in [`crate::jobs::member::announce`].
    pub(crate) pages_due: Notify,
    pub(crate) retry_due: Notify,
    /// Paths that were found longer than [`PathRecord::LEN_MAX`] since startup. They stay in the
    /// outbox so that they are not treated as removed.
    oversized: Mutex<BTreeSet<PathKey>>,
    last_announced_at: Mutex<Option<Instant>>,
    /// The paths whose whole closure an upload has lately renewed, so that the next upload need not walk it.
    pub(crate) renewed_closures: ExpiringSet<PathKey>,
}

impl PathAnnouncer {
    pub(crate) fn new(
        context: ClusterContext,
        outbox: Outbox,
        promises: Arc<PromiseLedger>,
    ) -> Self {
        Self {
            context,
            promises,
            pending: Arc::clone(&outbox.entries),
            outbox: Mutex::new(outbox),
            paging_lock: Mutex::new(()),
            pages_due: Notify::new(),
            retry_due: Notify::new(),
            oversized: Mutex::default(),
            last_announced_at: Mutex::default(),
            renewed_closures: ExpiringSet::new(RENEWED_CLOSURE_TTL, RENEWED_CLOSURES_MAX),
        }
    }

    /// Adds paths to the outbox, before they are committed or looked up. Returns those with no announcement in flight.
    ///
    /// **Errors**: the outbox cannot be written; the paths must not be committed.
    pub(crate) fn add_to_outbox(
        &self,
        cache: CacheId,
        hashes: &[StorePathHash],
        cause: AnnounceCause,
    ) -> io::Result<Vec<StorePathHash>> {
        if cause == AnnounceCause::Repeated {
            // A push that the log already has must not be announced as a push again.
            for hash in hashes {
                self.clear_if_logged(cache, hash);
            }
        }
        // Only a record after the log's current end will clear the entries, since a removal may cover earlier ones.
        let end = self.context.view.log_end();
        // A path that is announced here must stay here, even if another member was about to take it over.
        self.promises.cancel_handover(cache, hashes);
        let quarantines = match cause {
            AnnounceCause::Pushed => self.lifted_quarantines(cache, hashes)?,
            AnnounceCause::Repeated => BTreeMap::new(),
        };
        let mut outbox = self.outbox.lock();
        outbox.add(cache, hashes, end, cause, &quarantines)
    }

    /// Returns the times of the quarantines that a push of these paths lifts.
    fn lifted_quarantines(
        &self,
        cache: CacheId,
        hashes: &[StorePathHash],
    ) -> io::Result<BTreeMap<StorePathHash, u64>> {
        let directory = self.context.view.directory();
        let times: BTreeMap<_, _> = hashes
            .iter()
            .filter_map(|hash| Some((*hash, directory.quarantined_at(cache, *hash)?.0)))
            .collect();
        drop(directory);
        if !times.is_empty() {
            // A later push replaces this push's record, and must know of these quarantines even after a crash.
            self.context.view.sync_logs().map_err(io::Error::other)?;
        }
        Ok(times)
    }

    /// Adds stored paths to the outbox and announces them as repeats, in case the cluster is missing their records.
    pub(crate) fn repeat(&self, cache: &SharedCache, hashes: &[StorePathHash]) -> io::Result<()> {
        self.add_to_outbox(cache.id, hashes, AnnounceCause::Repeated)?;
        self.announce(cache, hashes, AnnounceCause::Repeated);
        Ok(())
    }

    /// Announces outbox paths after their commit. A path with a pending push is announced as a push.
    pub(crate) fn announce(
        &self,
        cache: &SharedCache,
        hashes: &[StorePathHash],
        cause: AnnounceCause,
    ) {
        if !self.context.log.may_append_for(cache) {
            tracing::debug!(cache = %cache.name, "paths wait for the key of their cache");
            return;
        }
        for group in hashes.chunks(ANNOUNCE_BATCH_LEN) {
            if self.context.log.is_stuck() {
                tracing::debug!(cache = %cache.name, "paths wait for the log");
                return;
            }
            let mut paths = Vec::new();
            for hash in group {
                let pending = self.pending_cause(cache.id, hash);
                let cause = pending.map_or(cause, |pending| pending.max(cause));
                match self.record_to_announce(cache, hash, cause) {
                    Ok(record) => paths.extend(record),
                    Err(error) => {
                        tracing::warn!(cause = chain(&error), "a path cannot be announced yet")
                    }
                }
            }
            self.append_paths(cache, paths);
        }
    }

    /// Builds the record for an outbox entry. If the entry needs no record, this clears it.
    fn record_to_announce(
        &self,
        cache: &SharedCache,
        hash: &StorePathHash,
        cause: AnnounceCause,
    ) -> Result<Option<PathRecord>, StoreError> {
        let Some(mut record) = self.path_record(cache, hash)? else {
            // The path is already deleted.
            self.clear(cache.id, &[*hash]);
            return Ok(None);
        };
        let view = &self.context.view;
        if cause == AnnounceCause::Pushed {
            let at = view.push_time(cache.id, hash, now());
            // The push may have waited in the outbox, so its own time stands unless the clock is known to be behind.
            let corrected = UnixTime(view.time_of_use(now().0));
            if corrected > now() {
                record.used_at = corrected;
            }
            // Members credit a `Push` record without `pushers` to its author, which is right only if this node took the
            // path from an upstream cache. Otherwise the push is written as a `Repeat`, which credits nobody.
            let is_of_unknown_member =
                record.pushers.is_empty() && !is_upstream(&self.context.local, cache, &record.info);
            record.origin = if is_of_unknown_member {
                OriginalPush::Repeat(at)
            } else {
                OriginalPush::Push(at)
            };
            return Ok(Some(record));
        }
        // After a long absence, a repeat could bring back a path whose removal the cluster has forgotten.
        if view.may_have_missed_removals() {
            return Ok(None);
        }
        let pushed_at = view.last_push(cache.id, hash).max(record.pushed_at());
        record.origin = OriginalPush::Repeat(pushed_at);
        let key = (cache.id, *hash);
        match view.status(key, &record.info.nar_hash, pushed_at) {
            PathStatus::Expired | PathStatus::Unrecorded => return Ok(Some(record)),
            // The cluster has the record, and only needs to learn that this node has the NAR too.
            PathStatus::Alive(_) | PathStatus::Unverified => {
                self.announce_nar(cache, &record.info.nar_hash)
            }
            // A rival has replaced this NAR, but neither a member nor the bucket keeps it, so this one returns.
            PathStatus::Replaced(_, rival) if !self.promises.rival(&rival).is_kept => {
                record.used_at = record.used_at.max(rival.used_at);
                return Ok(Some(record));
            }
            PathStatus::Removed | PathStatus::Replaced(..) => {}
        }
        let outbox = self.outbox.lock();
        if outbox.read().cause(cache.id, hash) == Some(AnnounceCause::Repeated) {
            self.clear_locked(outbox, cache.id, &[*hash]);
            // The planner, which decides whether a stored path stays, was waiting for this record and must look again.
            self.context.queue.paths.add(key);
        }
        Ok(None)
    }

    /// Appends path records to the log, after a `Have` record and a promise for them.
    fn append_paths(&self, cache: &SharedCache, paths: Vec<PathRecord>) {
        let mut nars = Vec::new();
        let mut versions = Vec::new();
        let mut records = Vec::new();
        for path in paths {
            let hash = *path.info.path.hash();
            let nar = NarTag::of(&path.info.nar_hash);
            // A path with many references is split into several records, up to a limit.
            let Ok(parts) = path.into_records() else {
                if self.oversized.lock().insert((cache.id, hash)) {
                    tracing::warn!(%hash, cache = %cache.name, "a path has too many references to be announced");
                }
                continue;
            };
            self.oversized.lock().remove(&(cache.id, hash));
            let known = self.context.view.directory().versions(cache.id, hash);
            if known.iter().any(|other| *other != nar) {
                // The push may have replaced a NAR that this node has promised. A scan of all paths withdraws that.
                self.context.queue.request_sweep(SweepDepth::Store);
            }
            nars.push(nar);
            versions.push(VersionTag::new(&hash, nar));
            records.push(parts);
        }
        if records.is_empty() {
            return;
        }
        *self.last_announced_at.lock() = Some(Instant::now());
        let mut batch = vec![Record::Have(nars)];
        // The ledger need not know of this promise yet, because paths that await their announcement are kept anyway.
        if !self.context.is_ci_job {
            let cache = cache.id;
            batch.push(Record::Promise(PromiseRecord { cache, versions }));
        }
        for parts in records {
            let is_long = parts.len() > 1;
            batch.extend(parts);
            if is_long {
                // Several split paths in one batch could overflow the queue of records that wait to be written.
                let group = std::mem::take(&mut batch);
                self.context.log.append_for(cache, group).detach();
            }
        }
        self.context.log.append_for(cache, batch).detach();
    }

    /// Builds a record that repeats the push of a stored path. Returns `None` if the path is not stored.
    pub(crate) fn path_record(
        &self,
        cache: &SharedCache,
        hash: &StorePathHash,
    ) -> Result<Option<PathRecord>, StoreError> {
        let Some(row) = self.context.local.store.path(&cache.name, hash)? else {
            return Ok(None);
        };
        let Some(nar) = self.context.local.store.nar(&row.info.nar_hash)? else {
            return Ok(None);
        };
        let Some(manifest) = self.context.local.store.manifest(&row.info.nar_hash)? else {
            return Ok(None);
        };
        Ok(Some(PathRecord {
            cache: cache.id,
            file_hash: nar.file_hash,
            file_size: nar.file_size,
            manifest: ManifestId::of(&manifest.encode()),
            used_at: UnixTime(self.context.local.store.accessed_at(&row)?),
            renews: Vec::new(),
            origin: OriginalPush::Repeat(UnixTime(row.pushed_at)),
            seen_quarantine: Some(self.seen_quarantine(cache.id, &row)),
            pushers: row.pushers,
            info: row.info,
        }))
    }

    /// Returns the time of the quarantine that this path's push has lifted, or 0. Members ignore a record that states
    /// an earlier time than the path's latest quarantine. A path that is stored and not `Removed` has lifted it before.
    fn seen_quarantine(&self, cache: CacheId, row: &PathRow) -> UnixTime {
        let hash = row.info.path.hash();
        if let Some(seen) = self.pending.read().seen_quarantine(cache, hash) {
            return UnixTime(seen);
        }
        let quarantine = self.context.view.directory().quarantined_at(cache, *hash);
        match quarantine {
            Some(at) if self.status(cache, row) != PathStatus::Removed => at,
            Some(_) | None => UnixTime(0),
        }
    }

    /// Compares a stored path with the cluster's records and removals.
    pub(crate) fn status(&self, cache: CacheId, row: &PathRow) -> PathStatus {
        let key = (cache, *row.info.path.hash());
        self.context
            .view
            .status(key, &row.info.nar_hash, UnixTime(row.pushed_at))
    }

    /// Returns the number of paths that wait to be announced, without the oversized ones.
    pub(crate) fn count_pending(&self) -> usize {
        let pending = self.pending.read().len();
        pending.saturating_sub(self.oversized.lock().len())
    }

    /// Returns whether paths wait to be announced, or were announced so recently that a peer may lack their records.
    pub(crate) fn has_new_paths(&self) -> bool {
        if self.count_pending() > 0 {
            return true;
        }
        is_within(*self.last_announced_at.lock(), SPREAD_TIME_MAX)
    }

    pub(crate) fn pending_paths(&self) -> Vec<PathKey> {
        self.pending.read().paths()
    }

    pub(crate) fn count_unannounceable(&self) -> u64 {
        self.oversized.lock().len() as u64
    }

    pub(crate) fn is_unannounceable(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        self.oversized.lock().contains(&(cache, *hash))
    }

    /// Returns whether the path is in the outbox, and so possibly unannounced.
    pub(crate) fn is_pending(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        self.pending.read().contains(cache, hash)
    }

    /// Returns the cause in a path's own outbox entry. One entry, with no cause, can cover a whole newly shared cache.
    pub(crate) fn pending_cause(
        &self,
        cache: CacheId,
        hash: &StorePathHash,
    ) -> Option<AnnounceCause> {
        self.pending.read().cause(cache, hash)
    }

    /// Returns the paths in the outbox. It returns only after running pushes have committed and announced their paths.
    pub(crate) fn backlog(&self) -> Vec<PathKey> {
        let pending = self.pending_paths();
        for cache in self.context.local.caches.shared() {
            cache.lifecycle.paths.wait_for_release();
        }
        pending
    }

    /// Announces the paths of a [`backlog`](Self::backlog) that are still missing from the log. This runs at startup
    /// and periodically, because the log is not always writable.
    pub(crate) fn announce_pending(&self, pending: &[PathKey]) -> Result<(), LogChangeError> {
        for &(id, hash) in pending {
            let Some(cache) = self.context.local.caches.find_shared(&id) else {
                self.clear(id, &[hash]);
                continue;
            };
            // The lock waits for a running push. Its path is not committed yet, and must not be taken for deleted.
            let _locks = cache.lifecycle.paths.lock(&[hash]);
            if self.is_unannounceable(id, &hash) {
                if self.context.local.store.path(&cache.name, &hash)?.is_none() {
                    self.clear(id, &[hash]);
                }
                continue;
            }
            self.clear_if_logged(id, &hash);
            if let Some(cause) = self.pending_cause(id, &hash) {
                self.announce(&cache, &[hash], cause);
            }
        }
        Ok(())
    }

    /// Returns whether the path can be announced and has an outbox entry of its own, not just that of its whole cache.
    pub(crate) fn has_own_outbox_entry(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        self.pending.read().added_at(cache, hash).is_some() && !self.is_unannounceable(cache, hash)
    }

    /// Returns whether this node wrote one of the path's records that are still in force. `dots` returns their ids.
    pub(crate) fn is_announced_here(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        let dots = self.context.view.dots(cache, hash);
        dots.iter().any(|dot| dot.node == self.context.view.me)
    }

    /// Clears a path's outbox entry if the log has gained a record of it since. Both `_at` values are log positions.
    pub(crate) fn clear_if_logged(&self, cache: CacheId, hash: &StorePathHash) {
        if self.pending.read().added_at(cache, hash).is_none() {
            return;
        }
        let view = &self.context.view;
        let logged_at = view.directory().announced_at(view.me, cache, *hash);
        // The check and the change share one lock, because a push may add the path again at any time.
        let outbox = self.outbox.lock();
        let added_at = outbox.read().added_at(cache, hash);
        if added_at.is_some_and(|end| logged_at > Some(end)) {
            self.clear_locked(outbox, cache, &[*hash]);
        }
    }

    fn clear(&self, cache: CacheId, hashes: &[StorePathHash]) {
        self.clear_locked(self.outbox.lock(), cache, hashes);
    }

    fn clear_locked(
        &self,
        mut outbox: MutexGuard<'_, Outbox>,
        cache: CacheId,
        hashes: &[StorePathHash],
    ) {
        let mut oversized = self.oversized.lock();
        for hash in hashes {
            oversized.remove(&(cache, *hash));
        }
        drop(oversized);
        if let Err(error) = outbox.clear(cache, hashes) {
            tracing::error!(%error, "the outbox cannot be written");
        }
    }
}

/// A peer requests the records that gossip has lost within this time.
const SPREAD_TIME_MAX: Duration = Duration::from_secs(30);
const RENEWED_CLOSURE_TTL: Duration = Duration::from_mins(10);
const RENEWED_CLOSURES_MAX: usize = 64 << 10;
