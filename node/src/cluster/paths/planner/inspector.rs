//! Gathers a path's state as the input of [`attic_p2p::copies::plan()`], which decides whether to announce, copy or
//! delete it. The state compares the store with the directory.
//!
//! The logs forget a removal when its tombstone expires, so a node that was away for longer cannot tell a removed path
//! from an unannounced one.

use attic_p2p::copies::{
    PathMismatch, PathPlanInputs, PlanTrigger, RejoinedPathOrigin, ReplacedVersion, StoredPath,
};
use attic_p2p::directory::{Directory, PathStatus};
use attic_p2p::membership::time::UnixTime;
use attic_store::StorePathHash;
use attic_store::record::PathRow;

use crate::caches::SharedCache;
use crate::caches::signatures::is_signed;
use crate::cluster::context::ClusterContext;
use crate::cluster::membership::members::now;
use crate::cluster::network::path_version::PathVersion;
use crate::cluster::paths::planner::{PathPlanner, PlanBatch};
use crate::cluster::paths::retention::RetentionReason;
use crate::cluster::replica::change_error::LogChangeError;

impl PathPlanner {
    /// Changes nothing. `row` is the path's entry in the store, whether or not its NAR is damaged.
    pub(super) fn inspect(
        &self,
        batch: &PlanBatch<'_>,
        hash: StorePathHash,
        row: Option<&PathRow>,
    ) -> Result<PathPlanInputs, LogChangeError> {
        let ClusterContext { local, view, .. } = &self.context;
        let id = batch.cache.id;
        let stored = row.map(|row| self.inspect_stored(batch, row)).transpose()?;
        let attached = local.store.attachments(&batch.cache.name, &hash)?;
        let mut missing_attachments = Vec::new();
        if stored.is_some() {
            missing_attachments = self.attachments.announced(batch.cache, &hash)?;
            missing_attachments.retain(|record| attached.iter().all(|blob| blob.key != record.key));
        }
        // A shortfall describes a version that has too few promised copies.
        let shortfalls = view.read(|directory, log| {
            let versions = directory.versions(id, hash).into_iter();
            versions
                .map(|nar| batch.members.copies(directory, hash, nar))
                .filter_map(|copies| batch.members.shortfall(directory, log, &copies))
                .collect()
        });
        let dots = view.dots(id, &hash);
        Ok(PathPlanInputs {
            is_cache_known: batch.is_cache_known,
            may_write: batch.may_write,
            sync_state: view.sync_state(),
            trigger: batch.trigger,
            is_announced: !dots.is_empty(),
            has_own_record: dots.iter().any(|dot| dot.node == view.me),
            has_attachments: !attached.is_empty(),
            stored,
            shortfalls,
            missing_attachments,
        })
    }

    /// Describes the stored version. It `has_successors` if other members could keep its copies instead of this node.
    /// It `is_unwanted` if this node keeps only its own pushes, and has merely signed this path for another member.
    fn inspect_stored(
        &self,
        batch: &PlanBatch<'_>,
        row: &PathRow,
    ) -> Result<StoredPath, LogChangeError> {
        let ClusterContext { local, view, .. } = &self.context;
        let members = &batch.members;
        let PathVersion { hash, nar } = PathVersion::of(&row.info);
        let push = (&row.info, UnixTime(row.pushed_at));
        // The trigger, which is the reason for this plan, sets the depth: whether signatures are compared too.
        let mismatch = view
            .read(|directory, log| members.compare(directory, log, push, batch.trigger.depth()))?
            .map(|status| self.mismatch(batch, row, status))
            .transpose()?;
        let copies = members.copies(&view.directory(), hash, nar);
        Ok(StoredPath {
            has_successors: members.has_successors(&copies),
            is_intact: !local.store.is_damaged(&row.info.nar_hash),
            is_promised: self.promises.has_promised(batch.cache.id, row),
            is_unwanted: view.read(|directory, log| members.is_unwanted(directory, log, hash)),
            nar,
            mismatch,
        })
    }

    /// Describes how a stored path disagrees with the directory: `status`, plus the inputs that the plan needs then. An
    /// `Alive` path gets here only if its signatures differ, and an `Unverified` one has a record whose key may be yet
    /// to arrive. An `Unrecorded` one is in no log, and `is_doubtful` if it may have been removed while this node was
    /// away. A `Replaced` one has lost to a rival.
    fn mismatch(
        &self,
        batch: &PlanBatch<'_>,
        row: &PathRow,
        status: PathStatus,
    ) -> Result<PathMismatch, LogChangeError> {
        let cache = batch.cache;
        let PathVersion { hash, nar } = PathVersion::of(&row.info);
        let is_needed = |reason| self.retention.is_needed_here(cache, &hash, reason);
        Ok(match (status, rejoin_origin(batch, row)) {
            (PathStatus::Alive(record), _) => PathMismatch::Signatures(Box::new(record.info)),
            (PathStatus::Unverified, _) => PathMismatch::Unverified,
            (PathStatus::Unrecorded, Some(origin)) => PathMismatch::Rejoined {
                origin,
                is_signed: is_signed(cache, &row.info),
            },
            // The coming record may overturn each status below, so the path must not be deleted on their account.
            _ if self.is_awaiting_record((cache.id, hash)) => PathMismatch::AwaitsRecord,
            (PathStatus::Removed, _) => PathMismatch::Removed {
                // A removal that has arrived after the batch's search is judged by the next plan.
                is_needed: !batch.unneeded.contains(&hash)
                    && self.announcer.may_return(cache.id, row)?,
            },
            // Another member may have expired the path without knowing that it is used or pinned here. `Use` is either.
            (PathStatus::Expired, _) => PathMismatch::Expired {
                is_needed: is_needed(RetentionReason::Use)?,
            },
            (PathStatus::Unrecorded, None) => PathMismatch::Unrecorded {
                is_used: self.retention.is_read_elsewhere(cache, &hash)
                    || is_needed(RetentionReason::Use)?,
                is_pinned: is_needed(RetentionReason::Pin)?,
                is_doubtful: self.context.members.files.absent_until() >= Some(row.pushed_at),
            },
            (PathStatus::Replaced(dot, record), _) => PathMismatch::Replaced(ReplacedVersion {
                rival: self.promises.rival(&record),
                is_announced: self.context.view.version(cache.id, &hash, nar).is_some(),
                is_signed: is_signed(cache, &row.info),
                dot,
                record,
            }),
        })
    }
}

/// For a node that has left its cluster and just joined again, tells whether a path was pushed before or after it
/// left (after, if unknown, as `None` sorts first). Returns `None` otherwise, or if its removal may be forgotten.
fn rejoin_origin(batch: &PlanBatch<'_>, row: &PathRow) -> Option<RejoinedPathOrigin> {
    if batch.trigger != PlanTrigger::Rejoin || left_long_ago(batch.cache) >= Some(row.pushed_at) {
        None
    } else if left_at(batch.cache) <= Some(row.pushed_at) {
        Some(RejoinedPathOrigin::PushedWhileAway)
    } else {
        Some(RejoinedPathOrigin::StoredBefore)
    }
}

/// Returns when this node left a cache's cluster, if that is so long ago that removals may have been forgotten.
pub(crate) fn left_long_ago(cache: &SharedCache) -> Option<u64> {
    left_at(cache).filter(|at| Directory::is_past_tombstone_lifetime(UnixTime(*at), now()))
}

fn left_at(cache: &SharedCache) -> Option<u64> {
    cache.settings.left?.at
}
