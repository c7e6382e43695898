//! Stores the latest counts of paths that have too few copies in the cluster, and the reasons, so that the `status`
//! command need not scan.

use std::collections::BTreeMap;

use attic_p2p::ids::{CacheId, NodeId};
use attic_store::StorePathHash;
use parking_lot::Mutex;

use crate::api::cluster::CopyShortageCause;
use crate::directory::view::PathKey;
use crate::sys::clock::unix_now;

/// The results of the last scans in `jobs/copies`. They are only reported, and never decide a copy or a deletion.
#[derive(Default)]
pub(crate) struct ShortageStats {
    under_replicated: Mutex<UnderReplicatedCounts>,
    lost: Mutex<LostPathList>,
    uncopied: Mutex<BTreeMap<CacheId, UncopiedPushes>>,
}

/// The paths pushed to this node that, at the last count, were only here or had reached none of the cluster's servers.
/// `listed` names a limited number of them. `status` has to check only those and later pushes.
#[derive(Clone, Default)]
pub(crate) struct UncopiedPushes {
    pub(crate) listed: Vec<StorePathHash>,
    /// An estimate of how many further paths were only on this node.
    pub(crate) unlisted: u64,
    /// An estimate of how many further paths were on other members, but on no server.
    pub(crate) unlisted_not_on_server: u64,
    /// The servers at the time of the count.
    pub(crate) servers: Vec<NodeId>,
    /// The position that this node's log had before the count. Later pushes come after it.
    pub(crate) log_end: u64,
}

/// The paths that had no copy at all, at the last count. `listed` names a limited number of them.
#[derive(Clone, Default)]
pub(crate) struct LostPathList {
    pub(crate) listed: Vec<PathKey>,
    /// The number of further paths.
    pub(crate) unlisted: u64,
    /// Whether the node had looked everywhere for all of these paths.
    pub(crate) is_certain: bool,
}

/// The paths stored here that have too few copies, at the last count.
#[derive(Clone, Copy, Default)]
pub(crate) struct UnderReplicatedCounts {
    pub(crate) paths: u64,
    /// The Unix time at which their number last fell, or rose from zero.
    pub(crate) since: u64,
    /// If this node is a server, the number of the cluster's paths that it should keep, but does not keep yet.
    pub(crate) not_kept: u64,
    pub(crate) stuck: StuckRepairs,
}

/// The paths for which the last repair could not get enough copies.
#[derive(Clone, Copy, Default)]
pub(crate) struct StuckRepairs {
    /// The paths that no other member keeps or is fetching, and that no bucket or upstream has.
    pub(crate) single_copy: u64,
    /// Whether there are such paths, and each has its one copy on a server, which shows that the server has space.
    pub(crate) is_single_on_server: bool,
    pub(crate) reason: Option<CopyShortageCause>,
    /// The part of `UnderReplicatedCounts::not_kept` that this node has no capacity for, and that no upstream has.
    pub(crate) without_capacity: u64,
}

impl ShortageStats {
    pub(crate) fn under_replicated(&self) -> UnderReplicatedCounts {
        *self.under_replicated.lock()
    }

    /// Stores new counts, and caps the last repair's counts by them, since those paths may have got copies meanwhile.
    pub(crate) fn set_under_replicated(&self, paths: u64, not_kept: u64) {
        let mut counts = self.under_replicated.lock();
        if paths < counts.paths || counts.paths == 0 {
            counts.since = unix_now();
        }
        counts.paths = paths;
        counts.not_kept = not_kept;
        counts.stuck.single_copy = counts.stuck.single_copy.min(paths);
        counts.stuck.without_capacity = counts.stuck.without_capacity.min(not_kept);
        if paths == 0 {
            counts.stuck.reason = None;
        }
    }

    pub(crate) fn lost(&self) -> LostPathList {
        self.lost.lock().clone()
    }

    pub(crate) fn set_lost(&self, lost: LostPathList) {
        *self.lost.lock() = lost;
    }

    /// Returns the last count. If the servers have changed since, its `log_end` is 0, so `status` checks every push.
    pub(crate) fn uncopied(&self, cache: CacheId, servers: &[NodeId]) -> UncopiedPushes {
        match self.uncopied.lock().get(&cache) {
            Some(uncopied) if uncopied.servers == servers => uncopied.clone(),
            Some(_) | None => UncopiedPushes::default(),
        }
    }

    pub(crate) fn set_uncopied(&self, uncopied: BTreeMap<CacheId, UncopiedPushes>) {
        *self.uncopied.lock() = uncopied;
    }

    pub(crate) fn set_stuck(&self, stuck: StuckRepairs) {
        self.under_replicated.lock().stuck = stuck;
    }
}
