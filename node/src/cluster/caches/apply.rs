//! Applies the directory to this node: its caches, their keys and their pins.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use attic_p2p::ids::CacheId;
use attic_p2p::record::CacheConfig;
use attic_store::{PublicKey, SecretKey};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::cluster::caches::configs::CacheConfigs;
use crate::cluster::caches::steps::{Step, Steps};
use crate::cluster::directory::view::DirectoryView;
use crate::cluster::membership::members::Members;
use crate::cluster::paths::planner::Planner;
use crate::cluster::replica::share_error::ShareError;
use crate::cluster::replica::writer::{LogWriter, Writes};
use crate::local::{Local, period};

mod adopt;
pub(crate) mod follow;
mod keys;
mod private;
mod rejoin;

/// Its methods block.
pub(crate) struct Applier {
    local: Arc<Local>,
    view: DirectoryView,
    members: Arc<Members>,
    writer: Arc<LogWriter>,
    planner: Arc<Planner>,
    configs: Arc<CacheConfigs>,
    /// Serializes updates of local caches from the directory, so that a stale update cannot undo a
    /// newer one.
    adopting: Mutex<()>,
    /// Whether the cluster's caches are adopted. Their names here are permanent, so a newcomer must
    /// first know all of them, and free the names that its own caches have.
    is_settled: AtomicBool,
    /// The keys that have left the settings, and whose signatures the stored paths may still have.
    retired: Mutex<BTreeMap<CacheId, Vec<PublicKey>>>,
    /// The steps that have failed, or have to wait.
    due: Mutex<Steps>,
    became_due: Notify,
}

impl Applier {
    pub(crate) fn new(configs: Arc<CacheConfigs>, planner: Arc<Planner>) -> Applier {
        Applier {
            local: Arc::clone(&configs.local),
            view: configs.view.clone(),
            members: Arc::clone(&configs.members),
            writer: Arc::clone(&configs.writer),
            planner,
            configs,
            adopting: Mutex::new(()),
            is_settled: AtomicBool::new(false),
            retired: Mutex::default(),
            due: Mutex::default(),
            became_due: Notify::new(),
        }
    }

    /// Changes a cache on all members, and returns when this one has followed. `secret` is the key to
    /// which `change` rotates.
    pub(crate) fn change_cache(
        &self,
        id: CacheId,
        secret: Option<&SecretKey>,
        change: impl FnOnce(&mut CacheConfig),
    ) -> Result<(), ShareError> {
        let _editing = self.configs.editing.lock();
        // The cache, or an earlier change, may have been announced just now.
        self.writer.barrier().wait()?;
        self.configs.announce_change(id, secret, change)?.wait()?;
        self.follow(&[Step::Caches, Step::SigningKeys])
    }

    /// Publishes the retention period of each owned cache if the cluster has another value, because
    /// the default changed.
    pub(crate) fn announce_periods(&self) -> Result<(), ShareError> {
        // A period that is in the log but not saved yet must not be taken for the default.
        let _editing = self.configs.editing.lock();
        for cache in self.local.caches.shared() {
            let period = period(&self.local, &cache).map(|period| period.as_secs());
            let differs = |config: CacheConfig| config.retention != period;
            if self.view.cache(cache.id).is_some_and(differs)
                && cache.settings.left.is_none()
                && cache.settings.retention_period.is_none()
                && self.writer.is_accepted(cache.id)
                && self.configs.owns(&cache.id)?
            {
                self.change_cache(cache.id, None, |config| config.retention = period)?;
            }
        }
        Ok(())
    }
}

impl Writes for Applier {
    fn writer(&self) -> &LogWriter {
        &self.writer
    }
}
