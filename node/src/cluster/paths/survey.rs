//! Gathers a path's state from the store and the directory, as the input of [`attic_p2p::copies::plan()`].

use attic_p2p::copies::{Difference, PathState, Rejoined, Replacement, StoredPath, Trigger};
use attic_p2p::directory::{Directory, Standing};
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
    pub(crate) trigger: Trigger,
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
            let builds = directory.builds(id, hash).into_iter();
            builds
                .map(|nar| self.counter.copies(directory, Build { hash, nar }))
                .filter_map(|copies| self.counter.members.shortfall(directory, log, &copies))
                .collect()
        });
        let dots = view.dots(id, &hash);
        Ok(PathState {
            knows_cache: self.knows_cache,
            may_write: self.may_write,
            knowledge: view.knowledge(),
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
            is_whole: !local.store.is_damaged(&row.info.nar_hash),
            is_promised: self.announcer.promises.has_given(self.cache.id, row),
            is_unwanted: view.read(|directory, log| members.is_unwanted(directory, log, hash)),
            nar,
            difference,
        })
    }

    fn difference(&self, row: &PathRow, standing: Standing) -> Result<Difference, StoreError> {
        let cache = self.cache;
        let Build { hash, nar } = Build::of(&row.info);
        let is_needed = |needed| self.retention.is_needed_here(cache, &hash, needed);
        let awaits_record = awaits_record(self.announcer, self.expected, (cache.id, hash));
        Ok(match (standing, self.rejoined(row)) {
            (Standing::Alive(record), _) => Difference::Signatures(Box::new(record.info)),
            (Standing::Unverified, _) => Difference::Unverified,
            (Standing::Unrecorded, Some(arrival)) => Difference::Rejoined {
                arrival,
                is_signed: is_signed(cache, &row.info),
            },
            _ if awaits_record => Difference::AwaitsRecord,
            (Standing::Removed, _) => Difference::Removed,
            // A pin counts as a use here.
            (Standing::Expired, _) => Difference::Expired {
                is_needed: is_needed(Needed::ByUse)?,
            },
            (Standing::Unrecorded, None) => Difference::Unrecorded {
                is_used: self.retention.is_read_elsewhere(cache, &hash)
                    || is_needed(Needed::ByUse)?,
                is_pinned: is_needed(Needed::ByPins)?,
                is_doubtful: self.announcer.was_absent_since(row.pushed_at),
            },
            (Standing::Replaced(dot, record), _) => Difference::Replaced(Replacement {
                rival: self.announcer.promises.rival(&record),
                is_announced: self.context().view.build(cache.id, &hash, nar).is_some(),
                is_signed: is_signed(cache, &row.info),
                dot,
                record,
            }),
        })
    }

    fn rejoined(&self, row: &PathRow) -> Option<Rejoined> {
        if self.trigger != Trigger::Rejoin || left_long_ago(self.cache) >= Some(row.pushed_at) {
            None
        } else if left_at(self.cache) <= Some(row.pushed_at) {
            Some(Rejoined::PushedWhileAway)
        } else {
            Some(Rejoined::StoredBefore)
        }
    }

    fn context(&self) -> &ClusterContext {
        &self.attachments.context
    }
}

/// The time at which this node left a cache's cluster, if that is so long ago that removals may have been forgotten.
pub(crate) fn left_long_ago(cache: &SharedCache) -> Option<u64> {
    left_at(cache).filter(|at| Directory::is_too_long_ago(UnixTime(*at), now()))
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
