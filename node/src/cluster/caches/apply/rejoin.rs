//! Reconciles the paths of caches that this node had before it left the cluster and came back.

use crate::cluster::caches::apply::Applier;
use crate::cluster::caches::apply::adopt::is_rejoining;
use crate::cluster::paths::survey::left_long_ago;
use crate::cluster::replica::share_error::ShareError;

impl Applier {
    /// Reconciles reattached caches once this node has caught up with a member: it deletes removed paths and announces
    /// unknown ones. Returns false if that has to wait. After an error, the next call starts over.
    pub(super) fn finish_rejoining(&self) -> Result<bool, ShareError> {
        let mut back = self.local.caches.shared();
        back.retain(|cache| is_rejoining(cache));
        if back.is_empty() || !self.view.has_caught_up() {
            return Ok(back.is_empty());
        }
        let mut is_done = true;
        for cache in &back {
            let id = cache.id;
            let Some(config) = self.view.cache(id) else {
                is_done = false;
                continue;
            };
            let mut mine = config.clone();
            self.configs.copy_local_settings(cache, &mut mine);
            if self.configs.leads(&config, true)? && self.writer.is_accepted(id) && mine != config {
                self.configs.announce_change(id, None, |_| {})?.detach();
                if mine.public_keys != config.public_keys {
                    self.local.caches.request_resigning(&cache.name)?;
                }
            }
            if let Some(at) = left_long_ago(cache) {
                self.members.files.note_absence(at)?;
            }
            self.planner.rejoin(cache)?;
            self.configs.retention.follow_pins(id)?;
            tracing::info!(cache = %cache.name, "reconciled a reattached cache");
        }
        self.planner.announcer.announce_holdings()?;
        Ok(is_done)
    }
}
