//! Stores the latest counts of paths that have too few copies, and the reasons, so that `status` need not scan.

use std::collections::BTreeMap;

use attic_p2p::ids::{CacheId, NodeId};
use attic_store::StorePathHash;
use parking_lot::Mutex;

use crate::api::cluster::CopyShortageCause;
use crate::cluster::directory::view::PathKey;
use crate::sys::clock::unix_now;

/// The results of the last scans in `jobs/copies`. They are only reported, and never decide a copy or a deletion.
#[derive(Default)]
pub(crate) struct Shortage {
    lacking: Mutex<Lacking>,
    lost: Mutex<Lost>,
    sole: Mutex<BTreeMap<CacheId, SolePushes>>,
}

/// The paths pushed to this node that were not safe without it at the last count. `status` has to check only these
/// and later pushes. A *server* is a member that keeps every path.
#[derive(Clone, Default)]
pub(crate) struct SolePushes {
    pub(crate) named: Vec<StorePathHash>,
    /// An estimate of how many further paths were only on this node.
    pub(crate) unnamed: u64,
    /// An estimate of how many further paths were on other members, but on no server.
    pub(crate) unnamed_not_on_server: u64,
    /// The servers at the time of the count.
    pub(crate) servers: Vec<NodeId>,
    /// The end of this node's log before the count.
    pub(crate) log_end: u64,
}

/// The paths that had no copy at all, at the last count.
#[derive(Clone, Default)]
pub(crate) struct Lost {
    pub(crate) named: Vec<PathKey>,
    /// The number of further lost paths.
    pub(crate) unnamed: u64,
}

/// The paths stored here that have too few copies, at the last count.
#[derive(Clone, Copy, Default)]
pub(crate) struct Lacking {
    pub(crate) paths: u64,
    /// The Unix time at which their number last fell, or rose from zero.
    pub(crate) since: u64,
    /// The paths that this node has not promised although it has `copies = "all"`.
    pub(crate) missed: u64,
    pub(crate) stuck: Stuck,
}

/// The paths for which the last repair could not get enough copies.
#[derive(Clone, Copy, Default)]
pub(crate) struct Stuck {
    /// The paths that no other member keeps or is fetching, and that no bucket or upstream has.
    pub(crate) single: u64,
    /// Whether there are such paths, and all of them are on a member with `copies = "all"`.
    pub(crate) is_single_on_server: bool,
    /// Why paths are left without their copies.
    pub(crate) because: Option<CopyShortageCause>,
    /// The paths that this node should keep but has no capacity for, and that no upstream has.
    pub(crate) without_room: u64,
}

impl Shortage {
    pub(crate) fn lacking(&self) -> Lacking {
        *self.lacking.lock()
    }

    pub(crate) fn set_lacking(&self, paths: u64, missed: u64) {
        let mut lacking = self.lacking.lock();
        if paths < lacking.paths || lacking.paths == 0 {
            lacking.since = unix_now();
        }
        lacking.paths = paths;
        lacking.missed = missed;
        lacking.stuck.single = lacking.stuck.single.min(paths);
        lacking.stuck.without_room = lacking.stuck.without_room.min(missed);
        if paths == 0 {
            lacking.stuck.because = None;
        }
    }

    pub(crate) fn lost(&self) -> Lost {
        self.lost.lock().clone()
    }

    pub(crate) fn set_lost(&self, lost: Lost) {
        *self.lost.lock() = lost;
    }

    /// If no count has used these servers yet, `log_end` is 0, so that `status` checks every push in the log.
    pub(crate) fn sole(&self, cache: CacheId, servers: &[NodeId]) -> SolePushes {
        match self.sole.lock().get(&cache) {
            Some(sole) if sole.servers == servers => sole.clone(),
            Some(_) | None => SolePushes::default(),
        }
    }

    pub(crate) fn set_sole(&self, sole: BTreeMap<CacheId, SolePushes>) {
        *self.sole.lock() = sole;
    }

    pub(crate) fn set_stuck(&self, stuck: Stuck) {
        self.lacking.lock().stuck = stuck;
    }
}
