//! Updates this node's caches, keys and pins to match the directory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use attic_p2p::ids::CacheId;
use attic_p2p::record::CacheConfig;
use attic_store::{PublicKey, SecretKey};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::cluster::caches::configs::CacheConfigWriter;
use crate::cluster::caches::steps::{ApplyStep, ApplySteps};
use crate::cluster::context::ClusterContext;
use crate::cluster::paths::announce::PathAnnouncer;
use crate::cluster::paths::planner::PathPlanner;
use crate::cluster::paths::retention::PathRetention;
use crate::cluster::replica::change_error::LogChangeError;
use crate::local_node::retention_period;

mod adopt;
mod keys;
mod private;
mod rejoin;
pub(crate) mod step_runner;

/// Brings the local caches, their keys and their pins in line with the directory.
///
/// The event loop in `service/reactor.rs` calls it when the directory has changed. Commands and jobs call it to change
/// a cache on all members. Each [`ApplyStep`] is idempotent, and a failed one is retried until it succeeds. The methods
/// block, so async code calls them through `HasLogWriter::blocking`.
pub(crate) struct DirectoryApplier {
    context: ClusterContext,
    announcer: Arc<PathAnnouncer>,
    retention: Arc<PathRetention>,
    planner: Arc<PathPlanner>,
    configs: Arc<CacheConfigWriter>,
    /// Serializes updates of local caches from the directory, so that a stale update cannot undo a newer one.
    adopting: Mutex<()>,
    /// Whether local caches may be created for the cluster's caches. Their local names are permanent, so a new member
    /// must first know all of the cluster's caches, and rename its own where the names clash.
    may_adopt: AtomicBool,
    /// The keys that were removed from each cache's settings. Stored paths may still carry their signatures.
    retired: Mutex<BTreeMap<CacheId, Vec<PublicKey>>>,
    /// The steps that have failed or have to wait. `became_due` is notified when one is added.
    due_steps: Mutex<ApplySteps>,
    became_due: Notify,
}

impl DirectoryApplier {
    pub(crate) fn new(
        context: ClusterContext,
        announcer: Arc<PathAnnouncer>,
        retention: Arc<PathRetention>,
        planner: Arc<PathPlanner>,
        configs: Arc<CacheConfigWriter>,
    ) -> Self {
        Self {
            context,
            announcer,
            retention,
            planner,
            configs,
            adopting: Mutex::new(()),
            may_adopt: AtomicBool::new(false),
            retired: Mutex::default(),
            due_steps: Mutex::default(),
            became_due: Notify::new(),
        }
    }

    /// Changes a cache's configuration on all members, and returns once this node has applied the change. If `change`
    /// rotates the signing key, `secret` is the new key.
    pub(crate) fn change_cache(
        &self,
        id: CacheId,
        secret: Option<&SecretKey>,
        change: impl FnOnce(&mut CacheConfig),
    ) -> Result<(), LogChangeError> {
        let _editing = self.configs.editing.lock();
        // The record of the cache, or of an earlier change, may still be on its way to the log.
        self.context.log.barrier().wait()?;
        self.configs.announce_change(id, secret, change)?.wait()?;
        self.run_steps(&[ApplyStep::Caches, ApplyStep::SigningKeys])
    }

    /// Publishes this node's `gc.default-retention-period` for the caches that set no period, as all members must use
    /// the same one. Only an *owner* (the creator or an administrator) may do so. It skips a cache while
    /// `settings.left` is set: this node has then rejoined the cluster, and has yet to compare the cache with it.
    pub(crate) fn announce_periods(&self) -> Result<(), LogChangeError> {
        // Without the lock, a period that is in the log but not yet saved locally would be mistaken for the default.
        let _editing = self.configs.editing.lock();
        for cache in self.context.local.caches.shared() {
            let period =
                retention_period(&self.context.local, &cache).map(|period| period.as_secs());
            let directory = self.context.view.directory();
            let logged = directory.cache(cache.id).map(|config| config.retention);
            drop(directory);
            if logged.is_some_and(|logged| logged != period)
                && cache.settings.left.is_none()
                && cache.settings.retention_period.is_none()
                && self.context.log.may_write(cache.id)
                && self.configs.is_owner(&cache.id)?
            {
                self.change_cache(cache.id, None, |config| config.retention = period)?;
            }
        }
        Ok(())
    }
}
