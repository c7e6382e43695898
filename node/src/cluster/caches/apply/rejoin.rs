//! Reconciles the paths of caches that this node had before it left the cluster and came back.

use attic_p2p::directory::{Directory, Standing};
use attic_p2p::membership::time::UnixTime;
use attic_store::StorePathHash;

use crate::caches::SharedCache;
use crate::caches::signatures::is_signed;
use crate::cluster::caches::apply::Applier;
use crate::cluster::caches::apply::adopt::is_rejoining;
use crate::cluster::caches::apply::prune::{Pruned, RoomForRival};
use crate::cluster::membership::members::now;
use crate::cluster::network::path_build::Build;
use crate::cluster::replica::share_error::ShareError;
use crate::local::rows::each_page;

impl Applier {
    /// Reconciles reattached caches once this node has caught up with a member: deletes removed
    /// paths and announces unknown ones. After an error the next attempt begins again.
    pub(crate) fn finish_rejoining(&self) -> Result<(), ShareError> {
        let mut back = self.local.caches.shared();
        back.retain(|cache| is_rejoining(cache));
        if back.is_empty() || !self.view.has_caught_up() {
            return Ok(());
        }
        for cache in &back {
            let id = cache.id;
            let Some(config) = self.view.cache(id) else {
                continue;
            };
            let mut mine = config.clone();
            self.configs.copy_local_settings(cache, &mut mine);
            if self.configs.leads(&config, true)? && self.writer.is_accepted(id) && mine != config {
                self.configs.announce_change(id, None, |_| {})?.detach();
                if mine.public_keys != config.public_keys {
                    self.local.caches.sign_again(&cache.name)?;
                }
            }
            let unsettled = self.compare(cache)?;
            self.retention.announce_pins(cache)?;
            self.local.caches.finish_resharing(&cache.name)?;
            for hash in unsettled {
                self.announcer.unsettled.add((id, hash));
            }
        }
        self.promises.request_review();
        Ok(self.announcer.announce_holdings()?)
    }

    /// Prunes paths known to the cluster, and announces the rest if peers would accept them.
    /// Returns the paths that have to be looked at again.
    fn compare(&self, cache: &SharedCache) -> Result<Vec<StorePathHash>, ShareError> {
        let is_accepted = self.writer.is_accepted(cache.id);
        let left_at = cache.settings.left.and_then(|left| left.at);
        // The cluster may have forgotten the removal of a path that was pushed before then.
        let doubtful_before = left_at.filter(|at| Directory::is_too_long_ago(UnixTime(*at), now()));
        if let Some(at) = doubtful_before {
            self.members.files.note_absence(at)?;
        }
        let mut unsettled = Vec::new();
        let mut removed = 0;
        let mut announced = 0;
        each_page(&self.local, cache, |page| {
            let mut unannounced = Vec::new();
            for row in page {
                let hash = row.info.path.hash();
                let is_doubtful = doubtful_before.is_some_and(|at| row.pushed_at <= at);
                if is_doubtful || self.announcer.standing(cache.id, row) != Standing::Unrecorded {
                    match self.prune_row(cache, hash, RoomForRival::Untried)? {
                        Pruned::Kept => {}
                        Pruned::Deleted => removed += 1,
                        Pruned::Undecided | Pruned::Outranked(_) => unsettled.push(*hash),
                    }
                } else if is_accepted && is_signed(cache, &row.info) {
                    unannounced.push(*hash);
                } else if left_at <= Some(row.pushed_at) || self.promises.is_promised(cache.id, row)
                {
                    // The promise keeps a push that this node took while it was no member.
                    drop(self.promises.promise(cache, &[Build::of(&row.info)])?);
                    unsettled.push(*hash);
                }
            }
            announced += unannounced.len();
            Ok::<_, ShareError>(self.announcer.repeat(cache, &unannounced)?)
        })?;
        tracing::info!(cache = %cache.name, removed, announced, "reconciled a reattached cache");
        Ok(unsettled)
    }
}
