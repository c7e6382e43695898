//! Gathers a path's state from the store and the directory, as the input of [`attic_p2p::copies::plan()`].

use attic_p2p::copies::{
    IndexMismatch, PathState, PlanTrigger, RejoinOrigin, ReplacedVersion, StoredPath,
};
use attic_p2p::directory::{Directory, PathStatus};
use attic_p2p::membership::time::UnixTime;
use attic_store::record::PathRow;
use attic_store::{StoreError, StorePathHash};

use crate::caches::SharedCache;
use crate::caches::signatures::is_signed;
use crate::cluster::directory::view::PathKey;
use crate::cluster::membership::members::now;
use crate::cluster::network::context::ClusterContext;
use crate::cluster::network::path_build::Build;
use crate::cluster::paths::announce::PathAnnouncer;
use crate::cluster::paths::attachments::Attachments;
use crate::cluster::paths::expected::ExpectedRecords;
use crate::cluster::paths::promises::CopyCounter;
use crate::cluster::paths::retention::{Needed, Retention};
use crate::cluster::replica::share_error::ShareError;

/// Builds a [`PathState`] for paths of one cache. The planner makes one for each batch. It blocks and changes nothing.
pub(crate) struct Survey<'a> {
    pub(crate) announcer: &'a PathAnnouncer,
    pub(crate) attachments: &'a Attachments,
    pub(crate) retention: &'a Retention,
    pub(crate) expected: &'a ExpectedRecords,
    pub(crate) cache: &'a SharedCache,
    pub(crate) counter: CopyCounter<'a>,
    pub(crate) knows_cache: bool,
    pub(crate) may_write: bool,
    pub(crate) trigger: PlanTrigger,
}

impl Survey<'_> {
    /// `row` is the path's entry in the store, whether or not its NAR is damaged.
    pub(crate) fn state(
        &self,
        hash: StorePathHash,
        row: Option<&PathRow>,
    ) -> Result<PathState, ShareError> {
        let ClusterContext { local, view, .. } = self.context();
        let id = self.cache.id;
        let stored = row.map(|row| self.stored(row)).transpose()?;
        let attached = local.store.attachments(&self.cache.name, &hash)?;
        let mut missing_attachments = Vec::new();
        if stored.is_some() {
            missing_attachments = self.attachments.announced(self.cache, &hash)?;
            missing_attachments.retain(|record| attached.iter().all(|blob| blob.key != record.key));
        }
        let shortfalls = view.read(|directory, log| {
            let builds = directory.versions(id, hash).into_iter();
            builds
                .map(|nar| self.counter.copies(directory, Build { hash, nar }))
                .filter_map(|copies| self.counter.members.shortfall(directory, log, &copies))
                .collect()
        });
        let dots = view.dots(id, &hash);
        Ok(PathState {
            is_cache_known: self.knows_cache,
            may_write: self.may_write,
            sync_state: view.knowledge(),
            trigger: self.trigger,
            is_announced: !dots.is_empty(),
            has_own_record: dots.iter().any(|dot| dot.node == view.me),
            has_attachments: !attached.is_empty(),
            stored,
            shortfalls,
            missing_attachments,
        })
    }

    fn stored(&self, row: &PathRow) -> Result<StoredPath, ShareError> {
        let ClusterContext { local, view, .. } = self.context();
        let members = &self.counter.members;
        let Build { hash, nar } = Build::of(&row.info);
        let push = (&row.info, UnixTime(row.pushed_at));
        let difference = view
            .read(|directory, log| members.compare(directory, log, push, self.trigger.depth()))?
            .map(|standing| self.difference(row, standing))
            .transpose()?;
        let copies = self.counter.copies(&view.directory(), Build { hash, nar });
        Ok(StoredPath {
            has_successors: members.has_successors(&copies),
            is_intact: !local.store.is_damaged(&row.info.nar_hash),
            is_promised: self.announcer.promises.has_given(self.cache.id, row),
            is_unwanted: view.read(|directory, log| members.is_unwanted(directory, log, hash)),
            nar,
            mismatch: difference,
        })
    }

    fn difference(&self, row: &PathRow, standing: PathStatus) -> Result<IndexMismatch, StoreError> {
        let cache = self.cache;
        let Build { hash, nar } = Build::of(&row.info);
        let is_needed = |needed| self.retention.is_needed_here(cache, &hash, needed);
        let awaits_record = awaits_record(self.announcer, self.expected, (cache.id, hash));
        Ok(match (standing, self.rejoined(row)) {
            (PathStatus::Alive(record), _) => IndexMismatch::Signatures(Box::new(record.info)),
            (PathStatus::Unverified, _) => IndexMismatch::Unverified,
            (PathStatus::Unrecorded, Some(arrival)) => IndexMismatch::Rejoined {
                origin: arrival,
                is_signed: is_signed(cache, &row.info),
            },
            _ if awaits_record => IndexMismatch::AwaitsRecord,
            (PathStatus::Removed, _) => IndexMismatch::Removed,
            // A pin counts as a use here.
            (PathStatus::Expired, _) => IndexMismatch::Expired {
                is_needed: is_needed(Needed::ByUse)?,
            },
            (PathStatus::Unrecorded, None) => IndexMismatch::Unrecorded {
                is_used: self.retention.is_read_elsewhere(cache, &hash)
                    || is_needed(Needed::ByUse)?,
                is_pinned: is_needed(Needed::ByPins)?,
                is_doubtful: self.announcer.was_absent_since(row.pushed_at),
            },
            (PathStatus::Replaced(dot, record), _) => IndexMismatch::Replaced(ReplacedVersion {
                rival: self.announcer.promises.rival(&record),
                is_announced: self.context().view.build(cache.id, &hash, nar).is_some(),
                is_signed: is_signed(cache, &row.info),
                dot,
                record,
            }),
        })
    }

    fn rejoined(&self, row: &PathRow) -> Option<RejoinOrigin> {
        if self.trigger != PlanTrigger::Rejoin || left_long_ago(self.cache) >= Some(row.pushed_at) {
            None
        } else if left_at(self.cache) <= Some(row.pushed_at) {
            Some(RejoinOrigin::PushedWhileAway)
        } else {
            Some(RejoinOrigin::StoredBefore)
        }
    }

    fn context(&self) -> &ClusterContext {
        &self.attachments.context
    }
}

/// The time at which this node left a cache's cluster, if that is so long ago that removals may have been forgotten.
pub(crate) fn left_long_ago(cache: &SharedCache) -> Option<u64> {
    left_at(cache).filter(|at| Directory::is_past_tombstone_lifetime(UnixTime(*at), now()))
}

fn left_at(cache: &SharedCache) -> Option<u64> {
    cache.settings.left?.at
}

/// Whether a record of a stored path is on its way: from the outbox, or from the member that sent or
/// signed the path.
pub(super) fn awaits_record(
    announcer: &PathAnnouncer,
    expected: &ExpectedRecords,
    path: PathKey,
) -> bool {
    announcer.is_noted(path.0, &path.1) || expected.contains(path)
}
