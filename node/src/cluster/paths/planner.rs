//! Runs [`plan`] on this node's paths, and executes the resulting actions that need no other member.
//!
//! Call [`PathPlanner::plan_changed_paths`] when paths have changed. It deletes and announces at once, and queues the
//! paths that need the network. The [jobs](crate::jobs::copies) plan those again, and execute the remaining actions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::copies::{CacheMembers, PathAction, PlanTrigger, SweepDepth, plan};
use attic_p2p::ids::CacheId;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::RemovalReason;
use attic_store::StorePathHash;
use attic_store::record::PathRow;
use parking_lot::Mutex;

use crate::caches::SharedCache;
use crate::caches::announce::AnnounceCause;
use crate::caches::rows::for_each_page;
use crate::cluster::context::ClusterContext;
use crate::cluster::network::path_version::PathVersion;
use crate::cluster::paths::announce::PathAnnouncer;
use crate::cluster::paths::attachments::AttachmentTracker;
use crate::cluster::paths::promises::PromiseLedger;
use crate::cluster::paths::retention::{PathRetention, RetentionReason};
use crate::cluster::replica::change_error::LogChangeError;
use crate::directory::view::PathKey;
use crate::sys::expiring_map::ExpiringSet;
use crate::sys::log::chain;

pub(crate) mod inspector;

/// Brings this node's stored paths into line with the cluster's directory. It is called when records change
/// (`service/reactor.rs`), after a download, after a rejoin, and by the workers in `jobs/copies`.
///
/// Planning a path twice is harmless, so callers may always retry. Nothing is planned while the cluster ignores this
/// node's log. The methods block on the disk, so call them on the blocking pool.
pub(crate) struct PathPlanner {
    context: ClusterContext,
    promises: Arc<PromiseLedger>,
    announcer: Arc<PathAnnouncer>,
    /// Paths that were downloaded before their records arrived. They are not deleted for lack of a record for a while.
    /// A path must be added before it is stored.
    pub(crate) expected_records: ExpiringSet<PathKey>,
    attachments: Arc<AttachmentTracker>,
    retention: Arc<PathRetention>,
    /// The paths whose last plan was [`PathAction::ReportUnrecorded`]: they have no record, and this node may add none.
    unrecorded: Mutex<BTreeSet<PathKey>>,
}

/// The planned actions that the planner has not executed, and that a background job must handle.
pub(crate) type DeferredActions = Vec<(StorePathHash, PathAction)>;

/// The paths of a batch that could not be planned, and the last error.
pub(crate) struct PlanFailure {
    pub(crate) paths: Vec<StorePathHash>,
    pub(crate) error: LogChangeError,
}

/// What is the same for all paths of one cache that are planned together.
struct PlanBatch<'a> {
    cache: &'a SharedCache,
    members: CacheMembers,
    is_cache_known: bool,
    may_write: bool,
    trigger: PlanTrigger,
    /// The removed paths that could return, but that nothing needs.
    unneeded: BTreeSet<StorePathHash>,
}

impl PathPlanner {
    pub(crate) fn new(
        context: ClusterContext,
        promises: Arc<PromiseLedger>,
        announcer: Arc<PathAnnouncer>,
        attachments: Arc<AttachmentTracker>,
        retention: Arc<PathRetention>,
    ) -> Self {
        Self {
            context,
            promises,
            expected_records: ExpiringSet::new(EXPECTED_TTL, EXPECTED_MAX),
            unrecorded: Mutex::default(),
            announcer,
            attachments,
            retention,
        }
    }

    pub(crate) fn on_records_changed(&self, id: CacheId, hashes: &[StorePathHash]) {
        // Fresh pushes to this node get copies first. Only the outbox tells them apart, until `clear_if_logged` runs.
        let (pushed, others): (Vec<_>, Vec<_>) = hashes.iter().partition(|hash| {
            self.announcer.pending_cause(id, hash) == Some(AnnounceCause::Pushed)
        });
        for hash in hashes {
            // A push or a repeat that has raced with a removal leaves a stale record.
            self.announcer.finish_removal(id, hash);
            self.announcer.clear_if_logged(id, hash);
            self.expected_records.remove(&(id, *hash));
        }
        let remaining = self.act(id, &pushed, PlanTrigger::Change);
        self.enqueue(id, remaining, AnnounceCause::Pushed);
        self.plan_changed_paths(id, &others);
    }

    /// Plans paths that may differ from their records. Jobs are queued as `Repeated`, so that fresh pushes go first.
    pub(crate) fn plan_changed_paths(&self, id: CacheId, hashes: &[StorePathHash]) {
        let remaining = self.act(id, hashes, PlanTrigger::Change);
        self.enqueue(id, remaining, AnnounceCause::Repeated);
    }

    /// Scans all stored paths, plans those that differ from the directory, and queues those whose attachments differ.
    ///
    /// **Errors**: the store or a log fails. Changes that were already made remain.
    pub(crate) fn sweep(&self, depth: SweepDepth) -> Result<(), LogChangeError> {
        let ClusterContext { local, view, .. } = &self.context;
        // The deepest scan reads each path's record. It also ends the exemption of paths whose record never came.
        if depth == SweepDepth::Records {
            self.expected_records.clear();
        }
        for cache in local.caches.shared() {
            let members = self.context.cache_members(cache.id);
            for_each_page(&local.store, &cache, |rows| {
                let mut found = Vec::new();
                for row in rows {
                    let push = (&row.info, UnixTime(row.pushed_at));
                    if view
                        .read(|directory, log| members.needs_planning(directory, log, push, depth))
                    {
                        found.push(*row.info.path.hash());
                    }
                }
                self.plan_changed_paths(cache.id, &found);
                Ok::<_, LogChangeError>(())
            })?;
        }
        self.attachments.queue_mismatched_paths()
    }

    /// Plans all paths of a cache that this node brings back into the cluster, and marks it as shared again. Then it
    /// requests scans of the stored versions (`Store`) and the numbers of copies (`Copies`). A retry starts over.
    pub(crate) fn rejoin(&self, cache: &SharedCache) -> Result<(), LogChangeError> {
        let local = &self.context.local;
        // This comes first, because a pin would bring back the paths that have expired without it.
        self.retention.drop_withdrawn_pins(cache)?;
        let mut remaining = DeferredActions::new();
        for_each_page(&local.store, cache, |rows| {
            let hashes: Vec<_> = rows.iter().map(|row| *row.info.path.hash()).collect();
            let batch = self.batch(cache, &hashes, PlanTrigger::Rejoin)?;
            let mut actions = DeferredActions::new();
            for hash in hashes {
                actions.extend(self.plan_path(&batch, hash)?);
            }
            self.announce(cache, &mut actions)?;
            remaining.extend(actions);
            Ok::<_, LogChangeError>(())
        })?;
        self.retention.announce_pins(cache)?;
        local.caches.finish_resharing(&cache.name)?;
        self.enqueue(cache.id, remaining, AnnounceCause::Repeated);
        self.context.queue.request_sweep(SweepDepth::Store);
        self.context.queue.request_sweep(SweepDepth::Copies);
        Ok(())
    }

    /// Plans paths, executes the local actions, and returns the rest. It only logs a failure: the caller must retry.
    pub(crate) fn act(
        &self,
        id: CacheId,
        hashes: &[StorePathHash],
        trigger: PlanTrigger,
    ) -> DeferredActions {
        let (remaining, failure) = self.try_plan_paths(id, hashes, trigger);
        if let Some(PlanFailure { error, .. }) = failure {
            tracing::error!(cause = chain(&error), "plan a path");
        }
        remaining
    }

    /// Like `act`, but returns the failure. A path that fails gets [`PathAction::Wait`], which means to plan it again.
    pub(crate) fn try_plan_paths(
        &self,
        id: CacheId,
        hashes: &[StorePathHash],
        trigger: PlanTrigger,
    ) -> (DeferredActions, Option<PlanFailure>) {
        let mut remaining = DeferredActions::new();
        if hashes.is_empty() {
            return (remaining, None);
        }
        let Some(cache) = self.cache_to_plan(id) else {
            self.unrecorded.lock().retain(|(cache, _)| *cache != id);
            return (remaining, None);
        };
        let batch = match self.batch(&cache, hashes, trigger) {
            Ok(batch) => batch,
            Err(error) => {
                remaining.extend(hashes.iter().map(|hash| (*hash, PathAction::Wait)));
                let paths = hashes.to_vec();
                return (remaining, Some(PlanFailure { paths, error }));
            }
        };
        let mut paths = Vec::new();
        let mut last_error = None;
        for &hash in hashes {
            match self.plan_path(&batch, hash) {
                Ok(actions) => remaining.extend(actions),
                Err(error) => {
                    remaining.push((hash, PathAction::Wait));
                    paths.push(hash);
                    last_error = Some(error);
                }
            }
        }
        if let Err(error) = self.announce(&cache, &mut remaining) {
            paths.extend(paths_with(&remaining, &PathAction::Announce));
            last_error = Some(error);
        }
        let failure = last_error.map(|error| PlanFailure { paths, error });
        (remaining, failure)
    }

    /// Plans paths again, and announces the return of those that still need one. Call this after fetching the logs.
    pub(crate) fn bring_back(
        &self,
        id: CacheId,
        hashes: &[StorePathHash],
    ) -> Result<(), LogChangeError> {
        let actions = self.act(id, hashes, PlanTrigger::Queue);
        let returning = paths_with(&actions, &PathAction::Return);
        match self.cache_to_plan(id) {
            Some(cache) if !returning.is_empty() => {
                self.announcer.announce_returns(&cache, &returning)
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Evicts paths that the caller knows to be kept elsewhere, except those in the closure of a pinned path.
    pub(crate) fn evict(
        &self,
        id: CacheId,
        hashes: &[StorePathHash],
    ) -> Result<(), LogChangeError> {
        let Some(cache) = self.cache_to_plan(id) else {
            return Ok(());
        };
        let store = &self.context.local.store;
        let retention = &self.retention;
        let mut unpinned = Vec::new();
        for hash in hashes {
            if !retention.is_needed_here(&cache, hash, RetentionReason::Pin)? {
                unpinned.push(*hash);
            }
        }
        Ok(store.evict_paths(&cache.name, unpinned)?)
    }

    /// Returns whether a record for a stored path is about to arrive, from the outbox or from another member.
    pub(crate) fn is_awaiting_record(&self, path: PathKey) -> bool {
        self.announcer.is_pending(path.0, &path.1) || self.expected_records.contains(&path)
    }

    pub(crate) fn count_unrecorded_paths(&self) -> u64 {
        self.unrecorded.lock().len() as u64
    }

    /// Returns `None` while the cluster ignores this node's log (it has forked, or belongs to an ended CI job and is
    /// forgotten), or the node had `left` and the cache awaits [`rejoin`](Self::rejoin).
    fn cache_to_plan(&self, id: CacheId) -> Option<SharedCache> {
        let ClusterContext { local, view, .. } = &self.context;
        let cache = local.caches.find_shared(&id)?;
        if cache.settings.left.is_some() || view.has_forked(view.me) || view.is_forgotten(view.me) {
            return None;
        }
        Some(cache)
    }

    fn batch<'a>(
        &self,
        cache: &'a SharedCache,
        hashes: &[StorePathHash],
        trigger: PlanTrigger,
    ) -> Result<PlanBatch<'a>, LogChangeError> {
        let is_cache_known = self.context.view.directory().cache(cache.id).is_some();
        let awaits_record = |hash| self.is_awaiting_record((cache.id, hash));
        Ok(PlanBatch {
            may_write: self.context.log.may_write(cache.id),
            members: self.context.cache_members(cache.id),
            unneeded: self.announcer.find_unneeded(cache, hashes, awaits_record)?,
            is_cache_known,
            cache,
            trigger,
        })
    }

    fn plan_path(
        &self,
        batch: &PlanBatch<'_>,
        hash: StorePathHash,
    ) -> Result<DeferredActions, LogChangeError> {
        let cache = batch.cache;
        let store = &self.context.local.store;
        let row = store.listed_path(&cache.name, &hash)?;
        let state = self.inspect(batch, hash, row.as_ref())?;
        if let Some(stored) = &state.stored
            && stored.mismatch.is_none()
        {
            // The store hides a removed path that it failed to delete. This one is valid again, so it may be served.
            store.stop_withholding(&cache.name, &hash);
        }
        let actions = plan(&state);
        if !actions.contains(&PathAction::ReportUnrecorded) {
            self.unrecorded.lock().remove(&(cache.id, hash));
        }
        let mut remaining = DeferredActions::new();
        for action in actions {
            if let Some(action) = self.execute(cache, hash, row.as_ref(), action)? {
                remaining.push((hash, action));
            }
        }
        Ok(remaining)
    }

    /// Executes an action if it is local. Returns the action that is left for the caller, if any.
    fn execute(
        &self,
        cache: &SharedCache,
        hash: StorePathHash,
        row: Option<&PathRow>,
        action: PathAction,
    ) -> Result<Option<PathAction>, LogChangeError> {
        let local = &self.context.local;
        match (action, row) {
            (PathAction::TakeSignatures(info), _) => {
                local.publisher.adopt_signatures(cache, &info)?
            }
            (PathAction::Promise, Some(row)) => {
                let version = PathVersion::of(&row.info);
                // The promise is written in the background. Like `detach` below, `drop` only skips the wait for that.
                drop(self.promises.promise(cache, &[version])?);
            }
            (PathAction::ReportUnrecorded, _) => {
                self.unrecorded.lock().insert((cache.id, hash));
            }
            (PathAction::RemoveRival(record), _) => {
                // A rival has won. No member has this version, so its record is removed.
                let reason = RemovalReason::Expired;
                self.announcer.remove_records(&[record], reason).detach();
            }
            (PathAction::Delete(status), Some(row)) => {
                if !self.announcer.delete_row(cache, row, &status)? {
                    return Ok(Some(PathAction::Wait));
                }
            }
            (PathAction::DeleteAttachments, _) => local.store.detach(&cache.name, &[hash])?,
            (PathAction::Promise | PathAction::Delete(_), None) => {}
            (
                action @ (PathAction::Announce
                | PathAction::Return
                | PathAction::RequestCopies(_)
                | PathAction::FetchRival(_)
                | PathAction::HandOver(_)
                | PathAction::AnnounceAttachments
                | PathAction::FetchAttachments(_)
                | PathAction::HandOverAttachments
                | PathAction::Wait),
                _,
            ) => return Ok(Some(action)),
        }
        Ok(None)
    }

    /// Executes all `Announce` actions in one batch, because each write to the outbox costs an fsync.
    fn announce(
        &self,
        cache: &SharedCache,
        actions: &mut DeferredActions,
    ) -> Result<(), LogChangeError> {
        let hashes = paths_with(actions, &PathAction::Announce);
        if !hashes.is_empty() {
            self.announcer.repeat(cache, &hashes)?;
            actions.retain(|(_, action)| *action != PathAction::Announce);
        }
        Ok(())
    }

    fn enqueue(&self, id: CacheId, remaining: DeferredActions, cause: AnnounceCause) {
        let queue = &self.context.queue;
        for (hash, action) in remaining {
            match action {
                PathAction::RequestCopies(_) => queue.add_for_copies((id, hash), cause),
                _ => queue.paths.add((id, hash)),
            }
        }
    }
}

fn paths_with(actions: &DeferredActions, wanted: &PathAction) -> Vec<StorePathHash> {
    actions
        .iter()
        .filter(|(_, action)| action == wanted)
        .map(|(hash, _)| *hash)
        .collect()
}

const EXPECTED_TTL: Duration = Duration::from_mins(10);
const EXPECTED_MAX: usize = 16_384;
