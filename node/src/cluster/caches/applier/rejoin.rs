//! Reconciles the caches that this node had before it left the cluster, and has reattached on its return. Meanwhile,
//! members may have removed paths, and this node may have changed paths, settings and keys.

use crate::cluster::caches::applier::DirectoryApplier;
use crate::cluster::caches::applier::adopt::is_rejoining;
use crate::cluster::context::ClusterContext;
use crate::cluster::paths::planner::inspector::left_long_ago;
use crate::cluster::replica::change_error::LogChangeError;

impl DirectoryApplier {
    /// Reconciles reattached caches once this node has caught up with a member: it deletes removed paths and announces
    /// unknown ones. Returns false if that has to wait. After an error, the next call starts over.
    pub(super) fn finish_rejoining(&self) -> Result<bool, LogChangeError> {
        let ClusterContext { local, log, .. } = &self.context;
        let mut rejoining = local.caches.shared();
        rejoining.retain(|cache| is_rejoining(cache));
        if rejoining.is_empty() || !self.context.view.has_caught_up() {
            return Ok(rejoining.is_empty());
        }
        let mut is_done = true;
        for cache in &rejoining {
            let id = cache.id;
            let Some(config) = self.context.view.cache(id) else {
                is_done = false;
                continue;
            };
            let mut local_config = config.clone();
            self.configs.copy_local_settings(cache, &mut local_config);
            // `leads` is true on the cache's creator if nobody else has changed the cache. `announce_change` then
            // publishes the local settings by itself, so the closure is empty.
            if self.configs.leads(&config, true)? && log.may_write(id) && local_config != config {
                self.configs.announce_change(id, None, |_| {})?.detach();
                if local_config.public_keys != config.public_keys {
                    local.caches.request_resigning(&cache.name)?;
                }
            }
            // After a long absence, the cluster may have forgotten removals that this node has missed.
            if let Some(at) = left_long_ago(cache) {
                self.context.members.files.record_absence(at)?;
            }
            // This deletes and announces the paths, and clears the mark that `is_rejoining` tests.
            self.planner.rejoin(cache)?;
            self.retention.copy_pins_to_store(id)?;
            tracing::info!(cache = %cache.name, "reconciled a reattached cache");
        }
        self.announcer.announce_stored_nars()?;
        Ok(is_done)
    }
}
