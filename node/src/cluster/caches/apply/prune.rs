//! Deletes local paths that were removed elsewhere in the cluster.
//!
//! A path that no log mentions counts as removed only when the directory reports a change to it: a
//! node that lost its logs must not treat its paths as removed.

use attic_p2p::directory::Standing;
use attic_p2p::ids::{CacheId, Dot};
use attic_p2p::record::{DelReason, PathRecord};
use attic_store::record::PathRow;
use attic_store::{StoreError, StorePathHash};

use crate::caches::SharedCache;
use crate::cluster::caches::apply::Applier;
use crate::cluster::caches::apply::adopt::is_rejoining;
use crate::cluster::paths::retention::Needed;
use crate::local::rows::{each_row, each_shared};
use crate::sys::log::chain;

impl Applier {
    /// Applies a directory change to one local row: deletes it or updates its signatures.
    pub(crate) fn path_changed(&self, id: CacheId, hash: &StorePathHash) {
        self.announcer.follow_removal(id, hash);
        self.announcer.clear_if_logged(id, hash);
        self.promises.older.forget((id, *hash));
        if !self.view.is_plain_own_push(id, hash)
            && let Err(error) = self.prune(id, hash)
        {
            tracing::error!(
                cause = chain(&error),
                "a removed path could not be removed here"
            );
        }
    }

    pub(super) fn prune(&self, id: CacheId, hash: &StorePathHash) -> Result<(), StoreError> {
        match self.local.caches.find_shared(&id) {
            // The directory may not have the cache's paths yet.
            Some(cache) if is_rejoining(&cache) => Ok(()),
            // This node's records are void. It announces them again after rejoining with a new
            // identity.
            Some(_) if self.view.is_quarantined(self.view.me) => Ok(()),
            // No writers are known yet, so every path would look removed.
            Some(_) if self.view.cache(id).is_none() => {
                self.unpruned.lock().insert(id);
                Ok(())
            }
            Some(cache) => self.prune_row(&cache, hash).map(drop),
            None => Ok(()),
        }
    }

    /// Prunes a cache whose paths changed before its configuration was known.
    ///
    /// **Errors**: store errors; earlier changes remain.
    pub(crate) fn prune_deferred(&self, id: CacheId) -> Result<(), StoreError> {
        let is_due = self.view.cache(id).is_some() && self.unpruned.lock().remove(&id);
        if !is_due {
            return Ok(());
        }
        match self.local.caches.find_shared(&id) {
            Some(cache) => each_row(&self.local, &cache, |row| {
                self.prune(id, row.info.path.hash())
            }),
            None => Ok(()),
        }
    }

    /// Returns whether the row was deleted.
    pub(super) fn prune_row(
        &self,
        cache: &SharedCache,
        hash: &StorePathHash,
    ) -> Result<bool, StoreError> {
        let Some(row) = self.local.store.listed_path(&cache.name, hash)? else {
            return Ok(false);
        };
        // The usual case, which is not worth checking a signature.
        if self
            .view
            .plain_record(cache.id, hash)
            .is_some_and(|record| record.info == row.info)
        {
            return Ok(false);
        }
        let standing = self.announcer.standing(cache.id, &row);
        let is_needed = match &standing {
            Standing::Alive(record) => {
                if record.info.signatures != row.info.signatures {
                    self.local.publisher.follow(cache, &record.info)?;
                }
                return Ok(false);
            }
            Standing::Unverified => return Ok(false),
            Standing::Replaced(dot, record) => {
                if self.outlasts(*dot, record) {
                    return Ok(false);
                }
                // A promise for the row that a push has replaced is still in the log.
                self.promises.request_review();
                false
            }
            Standing::Removed => false,
            Standing::Expired => self.retention.is_needed_here(cache, hash, Needed::ByUse)?,
            // No node lets a path expire that it knows to be pinned.
            Standing::Unrecorded => {
                self.may_be_voided(cache.id, &row)
                    || self.retention.is_needed_here(cache, hash, Needed::ByPins)?
            }
        };
        if !is_needed {
            let is_due = |now: &Standing| !matches!(now, Standing::Alive(_) | Standing::Unverified);
            return self.announcer.delete_row(cache, &row, is_due);
        }
        if !self.announcer.is_noted(cache.id, hash)
            && let Err(error) = self.announcer.repeat(cache, &[*hash])
        {
            tracing::error!(%error, "the outbox cannot be written");
        }
        Ok(false)
    }

    /// Removes the record of another build that nobody keeps, if this node has pushed the path too.
    /// Returns whether it did.
    fn outlasts(&self, dot: Dot, other: &PathRecord) -> bool {
        let hash = other.info.path.hash();
        let is_lost = dot.node != self.view.me
            && self.announcer.is_announced_here(other.cache, hash)
            && !self.promises.is_kept_elsewhere(other)
            && !self.view.is_durable(other.cache, *hash);
        if is_lost {
            self.announcer
                .remove_records(&[dot], DelReason::Expired)
                .detach();
        }
        is_lost
    }

    /// Whether a path that this node has promised may have lost its record with a forked log.
    fn may_be_voided(&self, id: CacheId, row: &PathRow) -> bool {
        self.view.directory().stats().quarantined > 0
            && self.writer.is_accepted(id)
            && self.promises.is_promised(id, row)
    }

    /// Prunes all rows of shared caches. Used when there are too many changes to list.
    ///
    /// **Errors**: store errors; earlier changes remain.
    pub(crate) fn prune_all(&self) -> Result<(), StoreError> {
        each_shared(&self.local, |cache, row| {
            self.prune(cache.id, row.info.path.hash())
        })
    }

    /// Finishes the removals that the directory knows of, which a stop may have interrupted.
    pub(crate) fn review_removals(&self) -> Result<(), StoreError> {
        for cache in self.local.caches.shared() {
            let paths = self.view.directory().removals_to_review(cache.id);
            for hash in paths {
                self.announcer.follow_removal(cache.id, &hash);
            }
        }
        if self.view.directory().stats().removals == 0 {
            return Ok(());
        }
        each_shared(&self.local, |cache, row| {
            let hash = row.info.path.hash();
            if self.view.removal_reason(cache.id, hash).is_some() {
                self.prune(cache.id, hash)?;
            }
            Ok(())
        })
    }
}
