//! Deletes local paths that were removed elsewhere in the cluster.

use attic_p2p::ids::CacheId;
use attic_p2p::record::DelReason;
use attic_store::{StoreError, StorePathHash};

use crate::caches::Cache;
use crate::cluster::announce::Announcer;
use crate::cluster::announce::adopt::is_rejoining;
use crate::cluster::announce::needed::Needed;
use crate::local::rows::{each_row, each_shared};
use crate::sys::log::chain;

impl Announcer {
    /// Applies a directory change to one local row: deletes it or updates its signatures.
    pub(crate) fn path_changed(&self, id: CacheId, hash: &StorePathHash) {
        self.follow_removal(id, hash);
        self.clear_if_logged(id, hash);
        if !self.is_announced_here(id, hash)
            && let Err(error) = self.prune(id, hash)
        {
            tracing::error!(
                cause = chain(&error),
                "a removed path could not be removed here"
            );
        }
    }

    /// Removes signature renewals whose original records were removed concurrently, since a renewal
    /// is not a new push. Both the remover and the renewal's author do this while the removal is
    /// retained: until all removed records have left their authors' logs and the remover's log is
    /// compacted.
    fn follow_removal(&self, id: CacheId, hash: &StorePathHash) {
        for stale_renewals in self.view.stale_renewals(id, hash) {
            // Removing another node's record requires write access.
            let is_remover =
                stale_renewals.removed_by.contains(&self.me) && self.view.may_write(self.me, id);
            if stale_renewals.dot.node == self.me || is_remover {
                self.announce_removal(&[stale_renewals.dot], stale_renewals.reason);
            }
        }
    }

    pub(super) fn prune(&self, id: CacheId, hash: &StorePathHash) -> Result<(), StoreError> {
        match self.local.caches.find_shared(&id) {
            // The directory may not have the cache's paths yet.
            Some(cache) if is_rejoining(&cache) => Ok(()),
            // This node's records are void. It announces them again after rejoining with a new
            // identity.
            Some(_) if self.view.is_quarantined(self.me) => Ok(()),
            // No writers are known yet, so every path would look removed.
            Some(_) if self.view.cache(id).is_none() => {
                self.unpruned.lock().insert(id);
                Ok(())
            }
            Some(cache) => self.prune_row(id, &cache, hash).map(drop),
            None => Ok(()),
        }
    }

    /// Prunes a cache whose paths changed before its configuration was known.
    ///
    /// **Errors**: store errors; earlier changes remain.
    pub(crate) fn prune_deferred(&self, id: CacheId) -> Result<(), StoreError> {
        let is_due = self.view.cache(id).is_some() && self.unpruned.lock().remove(&id);
        match self.local.caches.find_shared(&id).filter(|_| is_due) {
            Some(cache) => each_row(&self.local, &cache, |row| {
                self.prune(id, row.info.path.hash())
            }),
            None => Ok(()),
        }
    }

    /// Returns whether the row was deleted.
    pub(super) fn prune_row(
        &self,
        id: CacheId,
        cache: &Cache,
        hash: &StorePathHash,
    ) -> Result<bool, StoreError> {
        let Some(row) = self.local.store.path(&cache.name, hash)? else {
            return Ok(false);
        };
        // The usual case, which is not worth checking a signature.
        if self
            .view
            .unverified_path(id, hash)
            .is_some_and(|record| record.info == row.info)
        {
            return Ok(false);
        }
        // Checked before locking the outbox, because that lock blocks pushes.
        let is_needed = match self.reason_to_keep(id, hash) {
            Some(needed) => self.is_needed_here((id, cache), hash, needed)?,
            None => false,
        };
        // Held until the row is deleted: a push writes the outbox first and then looks up the row.
        let outbox = self.outbox.lock();
        if outbox.contains(id, hash) {
            return Ok(false);
        }
        let announced = self.view.path(id, hash);
        let stays = match &announced {
            Some(record) => record.info.nar_hash == row.info.nar_hash,
            // Announced but unverified: a key or certificate may not have arrived yet.
            None => self.view.is_announced(id, hash),
        };
        if !stays && is_needed {
            drop(outbox);
            match self.note(id, &[*hash]) {
                Ok(_) => self.announce(cache, id, &[*hash]),
                Err(error) => tracing::error!(%error, "the outbox cannot be written"),
            }
            return Ok(false);
        }
        if !stays {
            self.local.store.remove(&cache.name, &[*hash])?;
            self.local.narinfos.forget(&(cache.id, *hash));
            return Ok(true);
        }
        drop(outbox);
        if let Some(record) =
            announced.filter(|record| record.info.signatures != row.info.signatures)
        {
            self.local.publisher.follow(cache, &record.info)?;
        }
        Ok(false)
    }

    /// The need for which a path with no live record is announced again.
    fn reason_to_keep(&self, id: CacheId, hash: &StorePathHash) -> Option<Needed> {
        if self.view.is_announced(id, hash) {
            return None;
        }
        match self.view.removal_reason(id, hash) {
            Some(reason) => (reason == DelReason::Expired).then_some(Needed::ByUse),
            // The reason is no longer known, but no node removes a path that it knows to be pinned.
            None => Some(Needed::ByPins),
        }
    }

    /// Prunes all rows of shared caches. Used when there are too many changes to list.
    ///
    /// **Errors**: store errors; earlier changes remain.
    pub(crate) fn prune_all(&self) -> Result<(), StoreError> {
        each_shared(&self.local, |id, _, row| {
            self.prune(id, row.info.path.hash())
        })
    }
}
