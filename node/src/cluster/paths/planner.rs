//! Runs [`plan`] on this node's paths, and carries out the actions that need no other member.
//!
//! Call [`Planner::follow`] when paths have changed. It deletes and announces at once, and queues
//! the paths that need more. The [jobs](crate::jobs::copies) plan those again with
//! [`Planner::act`], and do the rest.

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_p2p::copies::{Action, Depth, Trigger, plan};
use attic_p2p::ids::CacheId;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::DelReason;
use attic_store::StorePathHash;
use attic_store::record::PathRow;
use parking_lot::Mutex;

use crate::caches::SharedCache;
use crate::caches::announce::Cause;
use crate::cluster::directory::view::PathKey;
use crate::cluster::network::context::ClusterContext;
use crate::cluster::network::path_build::Build;
use crate::cluster::paths::announce::PathAnnouncer;
use crate::cluster::paths::attachments::Attachments;
use crate::cluster::paths::expected::ExpectedRecords;
use crate::cluster::paths::promises::Promises;
use crate::cluster::paths::retention::{Needed, Retention};
use crate::cluster::paths::survey::{Survey, awaits_record};
use crate::cluster::replica::share_error::ShareError;
use crate::cluster::replica::writer::{LogWriter, Writes};
use crate::local::rows::each_page;
use crate::sys::log::chain;

/// Its methods block.
pub(crate) struct Planner {
    pub(crate) context: ClusterContext,
    pub(crate) promises: Arc<Promises>,
    pub(crate) announcer: Arc<PathAnnouncer>,
    pub(crate) expected: ExpectedRecords,
    attachments: Arc<Attachments>,
    retention: Arc<Retention>,
    /// The paths whose last plan had [`Action::Report`].
    unrecorded: Mutex<BTreeSet<PathKey>>,
}

/// The actions that are left for a job.
pub(crate) type Remaining = Vec<(StorePathHash, Action)>;

/// The paths of a batch whose plan has failed, and the last error.
pub(crate) struct PlanFailure {
    pub(crate) paths: Vec<StorePathHash>,
    pub(crate) error: ShareError,
}

impl Planner {
    pub(crate) fn new(
        announcer: Arc<PathAnnouncer>,
        attachments: Arc<Attachments>,
        retention: Arc<Retention>,
    ) -> Planner {
        Planner {
            context: attachments.context.clone(),
            promises: Arc::clone(&announcer.promises),
            expected: ExpectedRecords::default(),
            unrecorded: Mutex::default(),
            announcer,
            attachments,
            retention,
        }
    }

    /// The directory has reported a change of these paths.
    pub(crate) fn records_changed(&self, id: CacheId, hashes: &[StorePathHash]) {
        let (pushed, others): (Vec<_>, Vec<_>) = hashes
            .iter()
            .partition(|hash| self.announcer.noted_cause(id, hash) == Some(Cause::Pushed));
        for hash in hashes {
            self.announcer.follow_removal(id, hash);
            self.announcer.clear_if_logged(id, hash);
            self.expected.remove((id, *hash));
            self.promises.older.forget((id, *hash));
        }
        self.enqueue(id, self.act(id, &pushed, Trigger::Change), Cause::Pushed);
        self.follow(id, &others);
    }

    /// Plans paths that may differ from their records, and queues those that need a job.
    pub(crate) fn follow(&self, id: CacheId, hashes: &[StorePathHash]) {
        self.enqueue(id, self.act(id, hashes, Trigger::Change), Cause::Repeated);
    }

    /// Follows the stored paths that are out of order, and queues those whose attachments are.
    ///
    /// **Errors**: store and log errors; earlier changes remain.
    pub(crate) fn sweep(&self, depth: Depth) -> Result<(), ShareError> {
        let ClusterContext { local, view, .. } = &self.context;
        if depth == Depth::Records {
            self.expected.clear();
        }
        for cache in local.caches.shared() {
            let members = self.promises.copy_counter(cache.id).members;
            each_page(local, &cache, |rows| {
                let mut found = Vec::new();
                for row in rows {
                    let push = (&row.info, UnixTime(row.pushed_at));
                    if view
                        .read(|directory, log| members.is_out_of_order(directory, log, push, depth))
                    {
                        found.push(*row.info.path.hash());
                    }
                }
                self.follow(cache.id, &found);
                Ok::<_, ShareError>(())
            })?;
        }
        self.attachments.review()
    }

    /// Plans all paths of a cache that this node brings back into the cluster, and marks the cache
    /// as shared again. After an error the next attempt begins anew.
    pub(crate) fn rejoin(&self, cache: &SharedCache) -> Result<(), ShareError> {
        let local = &self.context.local;
        let mut remaining = Remaining::new();
        each_page(local, cache, |rows| {
            let survey = self.survey(cache, Trigger::Rejoin);
            let mut actions = Remaining::new();
            for row in rows {
                actions.extend(self.act_on(&survey, *row.info.path.hash())?);
            }
            self.announce(cache, &mut actions)?;
            remaining.extend(actions);
            Ok::<_, ShareError>(())
        })?;
        self.retention.announce_pins(cache)?;
        local.caches.finish_resharing(&cache.name)?;
        self.enqueue(cache.id, remaining, Cause::Repeated);
        self.promises.queue.request_sweep(Depth::Store);
        self.promises.queue.request_sweep(Depth::Copies);
        Ok(())
    }

    /// Like [`try_act`](Self::try_act), for callers that have a failed path planned again.
    pub(crate) fn act(&self, id: CacheId, hashes: &[StorePathHash], trigger: Trigger) -> Remaining {
        let (remaining, failure) = self.try_act(id, hashes, trigger);
        if let Some(PlanFailure { error, .. }) = failure {
            tracing::error!(cause = chain(&error), "plan a path");
        }
        remaining
    }

    /// Plans paths, and carries out what needs no other member. A path that fails has to wait.
    pub(crate) fn try_act(
        &self,
        id: CacheId,
        hashes: &[StorePathHash],
        trigger: Trigger,
    ) -> (Remaining, Option<PlanFailure>) {
        let mut remaining = Remaining::new();
        if hashes.is_empty() {
            return (remaining, None);
        }
        let Some(cache) = self.cache_to_plan(id) else {
            self.unrecorded.lock().retain(|(cache, _)| *cache != id);
            return (remaining, None);
        };
        let survey = self.survey(&cache, trigger);
        let mut paths = Vec::new();
        let mut last_error = None;
        for &hash in hashes {
            match self.act_on(&survey, hash) {
                Ok(actions) => remaining.extend(actions),
                Err(error) => {
                    remaining.push((hash, Action::Wait));
                    paths.push(hash);
                    last_error = Some(error);
                }
            }
        }
        match self.announce(&cache, &mut remaining) {
            // The other members are away, which is no fault of this node.
            Ok(()) | Err(ShareError::OutOfTouch) => {}
            Err(error) => {
                paths.extend(to_announce(&remaining));
                last_error = Some(error);
            }
        }
        let failure = last_error.map(|error| PlanFailure { paths, error });
        (remaining, failure)
    }

    /// Evicts paths that were handed over or found in the bucket, unless they are pinned or needed again.
    pub(crate) fn evict(&self, id: CacheId, hashes: &[StorePathHash]) -> Result<(), ShareError> {
        let Some(cache) = self.cache_to_plan(id) else {
            return Ok(());
        };
        let store = &self.context.local.store;
        let retention = &self.retention;
        let mut unpinned = Vec::new();
        for hash in hashes {
            if !retention.is_needed_here(&cache, hash, Needed::ByPins)? {
                unpinned.push(*hash);
            }
        }
        Ok(store.evict_paths(&cache.name, unpinned)?)
    }

    /// See [`awaits_record`].
    pub(crate) fn awaits_record(&self, path: PathKey) -> bool {
        awaits_record(&self.announcer, &self.expected, path)
    }

    /// The number of paths that this node keeps without a record, since it may not announce them.
    pub(crate) fn unrecorded_paths(&self) -> u64 {
        self.unrecorded.lock().len() as u64
    }

    /// `None` while this node's records are void, or it has yet to [`rejoin`](Self::rejoin).
    fn cache_to_plan(&self, id: CacheId) -> Option<SharedCache> {
        let ClusterContext { local, view, .. } = &self.context;
        let cache = local.caches.find_shared(&id)?;
        if cache.settings.left.is_some() || view.has_forked(view.me) || view.is_forgotten(view.me) {
            return None;
        }
        Some(cache)
    }

    fn survey<'a>(&'a self, cache: &'a SharedCache, trigger: Trigger) -> Survey<'a> {
        let knows_cache = self.context.view.directory().cache(cache.id).is_some();
        Survey {
            announcer: &self.announcer,
            attachments: &self.attachments,
            retention: &self.retention,
            expected: &self.expected,
            may_write: self.writer().is_accepted(cache.id),
            counter: self.promises.copy_counter(cache.id),
            knows_cache,
            cache,
            trigger,
        }
    }

    fn act_on(&self, survey: &Survey<'_>, hash: StorePathHash) -> Result<Remaining, ShareError> {
        let cache = survey.cache;
        let store = &self.context.local.store;
        let row = store.listed_path(&cache.name, &hash)?;
        let state = survey.state(hash, row.as_ref())?;
        if let Some(stored) = &state.stored
            && stored.difference.is_none()
        {
            // It may have been pushed again while its removal was failing.
            store.stop_withholding(&cache.name, &hash);
        }
        let actions = plan(&state);
        if !actions.contains(&Action::Report) {
            self.unrecorded.lock().remove(&(cache.id, hash));
        }
        let mut remaining = Remaining::new();
        for action in actions {
            if let Some(action) = self.carry_out(cache, hash, row.as_ref(), action)? {
                remaining.push((hash, action));
            }
        }
        Ok(remaining)
    }

    /// Returns what is left of the action.
    fn carry_out(
        &self,
        cache: &SharedCache,
        hash: StorePathHash,
        row: Option<&PathRow>,
        action: Action,
    ) -> Result<Option<Action>, ShareError> {
        let local = &self.context.local;
        match (action, row) {
            (Action::TakeSignatures(info), _) => local.publisher.follow(cache, &info)?,
            (Action::Promise, Some(row)) => {
                drop(self.promises.promise(cache, &[Build::of(&row.info)])?);
            }
            (Action::Report, _) => _ = self.unrecorded.lock().insert((cache.id, hash)),
            (Action::RemoveRival(dot), _) => {
                let removal = self.announcer.remove_records(&[dot], DelReason::Expired);
                removal.detach();
            }
            (Action::Delete(standing), Some(row)) => {
                if !self.announcer.delete_row(cache, row, &standing)? {
                    return Ok(Some(Action::Wait));
                }
            }
            (Action::DeleteAttachments, _) => local.store.detach(&cache.name, &[hash])?,
            (Action::Promise | Action::Delete(_), None) => {}
            (
                action @ (Action::Announce
                | Action::AskForCopies(_)
                | Action::FetchRival(_)
                | Action::HandOver(_)
                | Action::AnnounceAttachments
                | Action::FetchAttachments(_)
                | Action::HandOverAttachments
                | Action::Wait),
                _,
            ) => return Ok(Some(action)),
        }
        Ok(None)
    }

    /// Carries out the announcements among `actions` together, since each write of the outbox is synced.
    fn announce(&self, cache: &SharedCache, actions: &mut Remaining) -> Result<(), ShareError> {
        let hashes = to_announce(actions);
        if !hashes.is_empty() {
            self.announcer.repeat(cache, &hashes)?;
            actions.retain(|(_, action)| *action != Action::Announce);
        }
        Ok(())
    }

    fn enqueue(&self, id: CacheId, remaining: Remaining, cause: Cause) {
        let queue = &self.promises.queue;
        for (hash, action) in remaining {
            match action {
                Action::AskForCopies(_) => queue.add_for_copies((id, hash), cause),
                _ => queue.paths.add((id, hash)),
            }
        }
    }
}

fn to_announce(actions: &Remaining) -> Vec<StorePathHash> {
    actions
        .iter()
        .filter(|(_, action)| *action == Action::Announce)
        .map(|(hash, _)| *hash)
        .collect()
}

impl Writes for Planner {
    fn writer(&self) -> &LogWriter {
        &self.promises.writer
    }
}
