//! Writes the configurations of the caches that this node owns, and the grants of their keys.

use std::collections::BTreeMap;
use std::sync::Arc;

use attic_p2p::ids::CacheId;
use parking_lot::{Mutex, ReentrantMutex};

use crate::cluster::directory::view::DirectoryView;
use crate::cluster::membership::members::Members;
use crate::cluster::paths::announce::PathAnnouncer;
use crate::cluster::paths::retention::Retention;
use crate::cluster::replica::writer::{LogWriter, Writes};
use crate::local::Local;

mod changes;
mod escrow;
pub(crate) mod grants;
mod sharing;

/// Its methods block.
pub(crate) struct CacheConfigs {
    pub(crate) local: Arc<Local>,
    pub(crate) view: DirectoryView,
    pub(crate) members: Arc<Members>,
    pub(crate) writer: Arc<LogWriter>,
    pub(crate) announcer: Arc<PathAnnouncer>,
    pub(crate) retention: Arc<Retention>,
    /// The highest version announced for each owned cache since startup. The directory lags, and if
    /// a version were reused the newer record might not win.
    versions: Mutex<BTreeMap<CacheId, u64>>,
    /// Held from reading a configuration until the log has the next one.
    pub(crate) editing: ReentrantMutex<()>,
}

impl CacheConfigs {
    pub(crate) fn new(
        local: Arc<Local>,
        view: DirectoryView,
        members: Arc<Members>,
        announcer: Arc<PathAnnouncer>,
        retention: Arc<Retention>,
    ) -> CacheConfigs {
        CacheConfigs {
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

impl Writes for CacheConfigs {
    fn writer(&self) -> &LogWriter {
        &self.writer
    }
}
