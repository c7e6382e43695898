//! Gathers a path's state as the input of [`attic_p2p::copies::plan()`], which decides whether to announce, copy or
//! delete it. The state compares the store with the directory.
//!
//! The logs forget a removal when its tombstone expires, so a node that was away for longer cannot tell a removed path
//! from an unannounced one.

use attic_p2p::copies::{
    CacheMembers, PathMismatch, PathPlanInputs, PlanTrigger, RejoinedPathOrigin, ReplacedVersion,
    StoredPath,
};
use attic_p2p::directory::{Directory, PathStatus};
use attic_p2p::membership::time::UnixTime;
use attic_store::record::PathRow;
use attic_store::{StoreError, StorePathHash};

use crate::caches::SharedCache;
use crate::caches::signatures::is_signed;
use crate::cluster::context::ClusterContext;
use crate::cluster::membership::members::now;
use crate::cluster::network::path_version::PathVersion;
use crate::cluster::paths::announce::PathAnnouncer;
use crate::cluster::paths::attachments::AttachmentTracker;
use crate::cluster::paths::promises::PromiseLedger;
use crate::cluster::paths::retention::{PathRetention, RetentionReason};
use crate::cluster::replica::change_error::LogChangeError;
use crate::directory::view::PathKey;
use crate::sys::expiring_map::ExpiringSet;

/// Builds the [`PathPlanInputs`] for a batch of paths of one cache. It blocks on the disk, and changes nothing.
pub(crate) struct PathInspector<'a> {
    pub(crate) context: &'a ClusterContext,
    pub(crate) promises: &'a PromiseLedger,
    pub(crate) announcer: &'a PathAnnouncer,
    pub(crate) attachments: &'a AttachmentTracker,
    pub(crate) retention: &'a PathRetention,
    pub(crate) expected_records: &'a ExpiringSet<PathKey>,
    pub(crate) cache: &'a SharedCache,
    pub(crate) members: CacheMembers,
    pub(crate) is_cache_known: bool,
    pub(crate) may_write: bool,
    pub(crate) trigger: PlanTrigger,
}

impl PathInspector<'_> {
    /// `row` is the path's entry in the store, whether or not its NAR is damaged.
    pub(crate) fn inspect(
        &self,
        hash: StorePathHash,
        row: Option<&PathRow>,
    ) -> Result<PathPlanInputs, LogChangeError> {
        let ClusterContext { local, view, .. } = self.context;
        let id = self.cache.id;
        let stored = row.map(|row| self.inspect_stored(row)).transpose()?;
        let attached = local.store.attachments(&self.cache.name, &hash)?;
        let mut missing_attachments = Vec::new();
        if stored.is_some() {
            missing_attachments = self.attachments.announced(self.cache, &hash)?;
            missing_attachments.retain(|record| attached.iter().all(|blob| blob.key != record.key));
        }
        // A shortfall describes a version that has too few promised copies.
        let shortfalls = view.read(|directory, log| {
            let versions = directory.versions(id, hash).into_iter();
            versions
                .map(|nar| self.members.copies(directory, hash, nar))
                .filter_map(|copies| self.members.shortfall(directory, log, &copies))
                .collect()
        });
        let dots = view.dots(id, &hash);
        Ok(PathPlanInputs {
            is_cache_known: self.is_cache_known,
            may_write: self.may_write,
            sync_state: view.sync_state(),
            trigger: self.trigger,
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
    fn inspect_stored(&self, row: &PathRow) -> Result<StoredPath, LogChangeError> {
        let ClusterContext { local, view, .. } = self.context;
        let members = &self.members;
        let PathVersion { hash, nar } = PathVersion::of(&row.info);
        let push = (&row.info, UnixTime(row.pushed_at));
        // The trigger, which is the reason for this plan, sets the depth: whether signatures are compared too.
        let mismatch = view
            .read(|directory, log| members.compare(directory, log, push, self.trigger.depth()))?
            .map(|status| self.mismatch(row, status))
            .transpose()?;
        let copies = members.copies(&view.directory(), hash, nar);
        Ok(StoredPath {
            has_successors: members.has_successors(&copies),
            is_intact: !local.store.is_damaged(&row.info.nar_hash),
            is_promised: self.promises.has_promised(self.cache.id, row),
            is_unwanted: view.read(|directory, log| members.is_unwanted(directory, log, hash)),
            nar,
            mismatch,
        })
    }

    /// Describes how a stored path disagrees with the directory: `status`, plus the inputs that the plan needs then. An
    /// `Alive` path gets here only if its signatures differ, and an `Unverified` one has a record whose key may be yet
    /// to arrive. An `Unrecorded` one is in no log, and `is_doubtful` if it may have been removed while this node was
    /// away. A `Replaced` one has lost to a rival.
    fn mismatch(&self, row: &PathRow, status: PathStatus) -> Result<PathMismatch, StoreError> {
        let cache = self.cache;
        let PathVersion { hash, nar } = PathVersion::of(&row.info);
        let is_needed = |reason| self.retention.is_needed_here(cache, &hash, reason);
        let is_awaiting_record =
            is_awaiting_record(self.announcer, self.expected_records, (cache.id, hash));
        Ok(match (status, self.rejoin_origin(row)) {
            (PathStatus::Alive(record), _) => PathMismatch::Signatures(Box::new(record.info)),
            (PathStatus::Unverified, _) => PathMismatch::Unverified,
            (PathStatus::Unrecorded, Some(origin)) => PathMismatch::Rejoined {
                origin,
                is_signed: is_signed(cache, &row.info),
            },
            // The coming record may overturn each status below, so the path must not be deleted on their account.
            _ if is_awaiting_record => PathMismatch::AwaitsRecord,
            (PathStatus::Removed, _) => PathMismatch::Removed,
            // Another member may have expired the path without knowing that it is used or pinned here. `Use` is either.
            (PathStatus::Expired, _) => PathMismatch::Expired {
                is_needed: is_needed(RetentionReason::Use)?,
            },
            (PathStatus::Unrecorded, None) => PathMismatch::Unrecorded {
                is_used: self.retention.is_read_elsewhere(cache, &hash)
                    || is_needed(RetentionReason::Use)?,
                is_pinned: is_needed(RetentionReason::Pin)?,
                is_doubtful: self.announcer.was_absent_since(row.pushed_at),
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

    /// For a node that has left its cluster and just joined again, tells whether a path was pushed before or after it
    /// left (after, if unknown, as `None` sorts first). Returns `None` otherwise, or if its removal may be forgotten.
    fn rejoin_origin(&self, row: &PathRow) -> Option<RejoinedPathOrigin> {
        if self.trigger != PlanTrigger::Rejoin || left_long_ago(self.cache) >= Some(row.pushed_at) {
            None
        } else if left_at(self.cache) <= Some(row.pushed_at) {
            Some(RejoinedPathOrigin::PushedWhileAway)
        } else {
            Some(RejoinedPathOrigin::StoredBefore)
        }
    }
}

/// Returns when this node left a cache's cluster, if that is so long ago that removals may have been forgotten.
pub(crate) fn left_long_ago(cache: &SharedCache) -> Option<u64> {
    left_at(cache).filter(|at| Directory::is_past_tombstone_lifetime(UnixTime(*at), now()))
}

fn left_at(cache: &SharedCache) -> Option<u64> {
    cache.settings.left?.at
}

/// Returns whether a stored path's record is on its way: from this node, or from the member that sent or signed it.
pub(super) fn is_awaiting_record(
    announcer: &PathAnnouncer,
    expected_records: &ExpiringSet<PathKey>,
    path: PathKey,
) -> bool {
    announcer.is_pending(path.0, &path.1) || expected_records.contains(&path)
}
