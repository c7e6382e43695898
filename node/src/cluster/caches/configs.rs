//! Writes the configurations of the caches that this node owns to its log, and distributes their keys.
//!
//! A cache's *owner key* signs its configuration. The cache's creator and every administrator have that key.

use std::collections::BTreeMap;
use std::sync::Arc;

use attic_p2p::ids::CacheId;
use parking_lot::{Mutex, ReentrantMutex};

use crate::cluster::directory::view::DirectoryView;
use crate::cluster::log_writer::{HasLogWriter, LogWriter};
use crate::cluster::membership::members::MembershipState;
use crate::cluster::paths::announce::PathAnnouncer;
use crate::cluster::paths::retention::PathRetention;
use crate::local_node::LocalNode;

mod changes;
mod escrow;
pub(crate) mod grants;
mod sharing;

/// Announces new caches, changes of their configuration, and grants of their keys.
///
/// The `DirectoryApplier` and the cache commands in `service/` call it. Only an owner may change a cache: its creator,
/// or an administrator. Each change has a higher version than the last, and its grants enter the log before it does.
/// The methods block, so async code calls them through [`HasLogWriter::blocking`].
pub(crate) struct CacheConfigWriter {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) view: DirectoryView,
    pub(crate) members: Arc<MembershipState>,
    pub(crate) writer: Arc<LogWriter>,
    pub(crate) announcer: Arc<PathAnnouncer>,
    pub(crate) retention: Arc<PathRetention>,
    /// The highest version announced for each owned cache since startup. `view` shows a change only once it is in the
    /// log, and if a version were reused meanwhile, the newer record might not win.
    versions: Mutex<BTreeMap<CacheId, u64>>,
    /// A caller holds this lock from reading a configuration until the log has the changed one.
    pub(crate) editing: ReentrantMutex<()>,
}

impl CacheConfigWriter {
    pub(crate) fn new(
        local: Arc<LocalNode>,
        view: DirectoryView,
        members: Arc<MembershipState>,
        announcer: Arc<PathAnnouncer>,
        retention: Arc<PathRetention>,
    ) -> Self {
        Self {
            writer: Arc::clone(&announcer.writer),
            local,
            view,
            members,
            announcer,
            retention,
            versions: Mutex::default(),
            editing: ReentrantMutex::new(()),
        }
    }
}

impl HasLogWriter for CacheConfigWriter {
    fn writer(&self) -> &LogWriter {
        &self.writer
    }
}
