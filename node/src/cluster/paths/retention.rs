//! How long the cluster's paths stay: [`pins`], and the [`uses`] by which they expire.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Instant;

use attic_p2p::ids::CacheId;
use attic_store::StorePathHash;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::cluster::directory::view::{DirectoryView, PathKey};
use crate::cluster::paths::announce::PathAnnouncer;
use crate::cluster::replica::writer::{LogWriter, Writes};
use crate::local::Local;

pub(crate) mod pins;
pub(crate) mod uses;

/// Its methods block.
pub(crate) struct Retention {
    local: Arc<Local>,
    view: DirectoryView,
    writer: Arc<LogWriter>,
    announcer: Arc<PathAnnouncer>,
    /// Serializes expiry and pinning, so that a path cannot expire while it is being pinned.
    lifetimes: Mutex<()>,
    /// The caches whose pins could not be copied to the store. Held while copying, so that an older
    /// list does not replace a newer one.
    lagging_pins: Mutex<BTreeSet<CacheId>>,
    unused: Mutex<BTreeMap<(CacheId, Needed), Snapshot>>,
    /// Uses that are not announced yet, of paths that were evicted or never stored.
    pub(crate) unstored: Mutex<BTreeMap<PathKey, u64>>,
    /// Notified when a client has read a path that is not stored.
    pub(crate) read: Notify,
}

impl Retention {
    pub(crate) fn new(
        local: Arc<Local>,
        view: DirectoryView,
        announcer: Arc<PathAnnouncer>,
    ) -> Retention {
        Retention {
            writer: Arc::clone(&announcer.writer),
            local,
            view,
            announcer,
            lifetimes: Mutex::new(()),
            lagging_pins: Mutex::default(),
            unused: Mutex::default(),
            unstored: Mutex::default(),
            read: Notify::new(),
        }
    }
}

impl Writes for Retention {
    fn writer(&self) -> &LogWriter {
        &self.writer
    }
}

/// Why a path is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Needed {
    /// Recently used, referenced by a recently used path, or pinned.
    ByUse,
    /// In the closure of a pin.
    ByPins,
}

/// A cache's unused paths or, for [`Needed::ByPins`], its pinned ones. Cached briefly, since many
/// paths expire at once.
type Snapshot = (Instant, HashSet<StorePathHash>);
