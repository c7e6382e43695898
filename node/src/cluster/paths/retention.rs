//! Decides how long the cluster's paths stay. Unless a pin ([`pins`]) protects it, a path expires on all members when
//! its last push or read ([`uses`]) is older than the cache's retention period.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Instant;

use attic_p2p::ids::CacheId;
use attic_store::StorePathHash;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::cluster::context::ClusterContext;
use crate::cluster::paths::announce::PathAnnouncer;
use crate::directory::view::PathKey;

pub(crate) mod pins;
pub(crate) mod uses;

/// Sets pins, announces uses and expires paths for the shared caches. `jobs/gc/retention.rs` runs the expiry, and the
/// `PathPlanner` checks here before it deletes a path. The methods block, unless they say otherwise.
pub(crate) struct PathRetention {
    context: ClusterContext,
    announcer: Arc<PathAnnouncer>,
    /// This lock serializes expiry and pinning, so that a path cannot expire while it is being pinned.
    expiry_lock: Mutex<()>,
    /// The caches whose pins could not be copied to the store. The lock is held while copying, so that an older
    /// list does not replace a newer one.
    lagging_pins: Mutex<BTreeSet<CacheId>>,
    cached_path_sets: Mutex<BTreeMap<(CacheId, RetentionReason), UnusedOrPinnedPaths>>,
    /// The Unix time of the last unannounced use of each path that was evicted or never stored.
    pub(crate) unstored_uses: Mutex<BTreeMap<PathKey, u64>>,
    /// This is notified when a client has read a path that is not stored.
    pub(crate) unstored_read: Notify,
}

impl PathRetention {
    pub(crate) fn new(context: ClusterContext, announcer: Arc<PathAnnouncer>) -> Self {
        Self {
            context,
            announcer,
            expiry_lock: Mutex::new(()),
            lagging_pins: Mutex::default(),
            cached_path_sets: Mutex::default(),
            unstored_uses: Mutex::default(),
            unstored_read: Notify::new(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RetentionReason {
    /// The path was recently used, is referenced by a recently used path, or is pinned.
    Use,
    /// The path is in the closure of a pin.
    Pin,
}

/// The time of a scan, and its result: a cache's unused paths or, for [`RetentionReason::Pin`], its pinned paths. The
/// set is cached briefly, because many paths expire at once.
type UnusedOrPinnedPaths = (Instant, HashSet<StorePathHash>);
