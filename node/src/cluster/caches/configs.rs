//! Writes the configurations of the caches that this node owns to its log, and distributes their keys.
//!
//! A cache's *owner key* signs its configuration. The cache's creator and every administrator have that key.

use std::collections::BTreeMap;
use std::sync::Arc;

use attic_p2p::ids::CacheId;
use parking_lot::{Mutex, ReentrantMutex};

use crate::cluster::context::ClusterContext;
use crate::cluster::paths::announce::PathAnnouncer;
use crate::cluster::paths::retention::PathRetention;

mod changes;
mod escrow;
pub(crate) mod grants;
mod sharing;

/// Announces new caches, changes of their configuration, and grants of their keys.
///
/// The `DirectoryApplier` and the cache commands in `service/` call it. Only an owner may change a cache: its creator,
/// or an administrator. Each change has a higher version than the last, and its grants enter the log before it does.
/// The methods block, so async code calls them through `HasLogWriter::blocking`.
pub(crate) struct CacheConfigWriter {
    context: ClusterContext,
    announcer: Arc<PathAnnouncer>,
    retention: Arc<PathRetention>,
    /// The highest version announced for each owned cache since startup. `view` shows a change only once it is in the
    /// log, and if a version were reused meanwhile, the newer record might not win.
    versions: Mutex<BTreeMap<CacheId, u64>>,
    /// A caller holds this lock from reading a configuration until the log has the changed one.
    pub(crate) editing: ReentrantMutex<()>,
}

impl CacheConfigWriter {
    pub(crate) fn new(
        context: ClusterContext,
        announcer: Arc<PathAnnouncer>,
        retention: Arc<PathRetention>,
    ) -> Self {
        Self {
            context,
            announcer,
            retention,
            versions: Mutex::default(),
            editing: ReentrantMutex::new(()),
        }
    }
}
