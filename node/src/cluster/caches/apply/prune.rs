//! Makes the stored paths follow the directory. [`StoredPath::fate`] decides, and this carries it out.

use attic_p2p::copies::{Fate, Rival, StoredPath};
use attic_p2p::directory::Standing;
use attic_p2p::ids::CacheId;
use attic_p2p::record::{CopyPolicy, DelReason};
use attic_store::record::PathRow;
use attic_store::{StoreError, StorePathHash};

use crate::caches::SharedCache;
use crate::caches::announce::Cause;
use crate::caches::signatures::is_signed;
use crate::cluster::caches::apply::Applier;
use crate::cluster::caches::apply::adopt::is_rejoining;
use crate::cluster::directory::view::PathKey;
use crate::cluster::network::path_build::Build;
use crate::cluster::paths::retention::Needed;
use crate::local::rows::{each_row, each_shared};
use crate::sys::log::chain;

/// What is left to do about a stored path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pruned {
    Kept,
    Deleted,
    /// It has to be looked at again.
    Undecided,
    /// This build has to be fetched in its place.
    Outranked(Build),
}

/// Whether this node has room for a build that outranks its own.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RoomForRival {
    Untried,
    Lacking,
}

impl Applier {
    /// Applies a directory change to one local row: deletes it or updates its signatures.
    pub(crate) fn path_changed(&self, id: CacheId, hash: &StorePathHash) {
        self.announcer.follow_removal(id, hash);
        self.announcer.clear_if_logged(id, hash);
        self.promises.older.forget((id, *hash));
        if self.view.is_plain_own_push(id, hash) {
            return;
        }
        if self.local.config.cluster.copies == CopyPolicy::All {
            self.promises.shortage.add(id, &[*hash], Cause::Repeated);
        }
        if let Err(error) = self.prune(id, hash) {
            tracing::error!(
                cause = chain(&error),
                "a removed path could not be removed here"
            );
        }
    }

    /// The number of paths that this node keeps without a record, since it may not announce them.
    pub(crate) fn unrecorded_paths(&self) -> u64 {
        self.unrecorded.lock().len() as u64
    }

    /// Prunes a path, and leaves what cannot be done at once to a job.
    fn prune(&self, id: CacheId, hash: &StorePathHash) -> Result<(), StoreError> {
        let pruned = self.try_prune((id, *hash), RoomForRival::Untried)?;
        if matches!(pruned, Pruned::Undecided | Pruned::Outranked(_)) {
            self.announcer.unsettled.add((id, *hash));
        }
        Ok(())
    }

    pub(crate) fn try_prune(&self, key: PathKey, room: RoomForRival) -> Result<Pruned, StoreError> {
        let (id, hash) = key;
        self.unrecorded.lock().remove(&key);
        match self.local.caches.find_shared(&id) {
            // The directory may not have the cache's paths yet.
            Some(cache) if is_rejoining(&cache) => Ok(Pruned::Kept),
            // This node's records are void. It announces them again after rejoining with a new
            // identity.
            Some(_)
                if self.view.has_forked(self.view.me) || self.view.is_forgotten(self.view.me) =>
            {
                Ok(Pruned::Kept)
            }
            // No writers are known yet, so every path would look removed.
            Some(_) if self.view.cache(id).is_none() => {
                self.unpruned.lock().insert(id);
                Ok(Pruned::Kept)
            }
            Some(cache) => self.prune_row(&cache, &hash, room),
            None => Ok(Pruned::Kept),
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

    pub(super) fn prune_row(
        &self,
        cache: &SharedCache,
        hash: &StorePathHash,
        room: RoomForRival,
    ) -> Result<Pruned, StoreError> {
        let Some(row) = self.local.store.listed_path(&cache.name, hash)? else {
            return Ok(Pruned::Kept);
        };
        // The usual case, which is not worth checking a signature.
        if self
            .view
            .plain_record(cache.id, hash)
            .is_some_and(|record| record.info == row.info)
        {
            return Ok(Pruned::Kept);
        }
        let standing = self.announcer.standing(cache.id, &row);
        if let Standing::Alive(record) = &standing {
            if record.info.signatures != row.info.signatures {
                self.local.publisher.follow(cache, &record.info)?;
            }
            return Ok(Pruned::Kept);
        }
        // Its announcement has the path pruned again.
        if self.announcer.is_noted(cache.id, hash) {
            return Ok(Pruned::Kept);
        }
        let fate = self.facts(cache, &row, &standing, room)?.fate(&standing);
        self.carry_out(cache, &row, &standing, fate)
    }

    fn facts(
        &self,
        cache: &SharedCache,
        row: &PathRow,
        standing: &Standing,
        room: RoomForRival,
    ) -> Result<StoredPath, StoreError> {
        let hash = row.info.path.hash();
        let is_whole = !self.local.store.is_damaged(&row.info.nar_hash);
        let mut facts = StoredPath {
            is_bound: is_whole
                && (self.promises.has_given(cache.id, row)
                    || self.announcer.is_announced_here(cache.id, hash)),
            may_write: self.writer.is_accepted(cache.id),
            knowledge: self.view.knowledge(),
            is_used: false,
            is_pinned: false,
            is_doubtful: false,
            rival: Rival::default(),
            is_announced: false,
            is_full: room == RoomForRival::Lacking,
        };
        // These facts are dear, and each matters for one standing only.
        match standing {
            Standing::Replaced(_, record) => {
                facts.rival = self.promises.rival(record);
                facts.is_announced = self
                    .view
                    .build(cache.id, hash, Build::of(&row.info).nar)
                    .is_some();
            }
            Standing::Expired => {
                facts.is_used = self.retention.is_needed_here(cache, hash, Needed::ByUse)?
            }
            Standing::Unrecorded => {
                facts.is_used = self.retention.is_read_elsewhere(cache, hash)
                    || self.retention.is_needed_here(cache, hash, Needed::ByUse)?;
                facts.is_pinned = self.retention.is_needed_here(cache, hash, Needed::ByPins)?;
                facts.is_doubtful = self.members.files.absent_until() >= Some(row.pushed_at);
            }
            Standing::Alive(_) | Standing::Unverified | Standing::Removed => {}
        }
        Ok(facts)
    }

    fn carry_out(
        &self,
        cache: &SharedCache,
        row: &PathRow,
        standing: &Standing,
        fate: Fate,
    ) -> Result<Pruned, StoreError> {
        let hash = *row.info.path.hash();
        match (fate, standing) {
            (Fate::Keep, _) => return Ok(Pruned::Kept),
            (Fate::Swap, Standing::Replaced(_, rival)) => {
                return Ok(Pruned::Outranked(Build::of(&rival.info)));
            }
            (Fate::Delete, _) => {
                if self.announcer.delete_row(cache, row, standing)? {
                    return Ok(Pruned::Deleted);
                }
            }
            (Fate::RemoveRival, Standing::Replaced(dot, _)) => {
                self.announcer
                    .remove_records(&[*dot], DelReason::Expired)
                    .detach();
                return Ok(Pruned::Kept);
            }
            // Its record would not count, and the rival would still win.
            (Fate::Announce, Standing::Replaced(..)) if !is_signed(cache, &row.info) => {}
            (Fate::Announce, _) => match self.announcer.repeat(cache, &[hash]) {
                Ok(()) => return Ok(Pruned::Kept),
                Err(error) => tracing::error!(%error, "the outbox cannot be written"),
            },
            (Fate::Report, _) => _ = self.unrecorded.lock().insert((cache.id, hash)),
            (Fate::Wait | Fate::Swap | Fate::RemoveRival, _) => {}
        }
        Ok(Pruned::Undecided)
    }

    /// Prunes all rows of shared caches. Used when there are too many changes to list.
    ///
    /// **Errors**: store errors; earlier changes remain.
    pub(crate) fn prune_all(&self) -> Result<(), StoreError> {
        each_shared(&self.local, |cache, row| {
            self.prune(cache.id, row.info.path.hash())
        })
    }

    /// Completes the removals that the directory knows of for older versions.
    pub(crate) fn review_removals(&self) {
        for cache in self.local.caches.shared() {
            let paths = self.view.directory().removals_to_review(cache.id);
            for hash in paths {
                self.announcer.follow_removal(cache.id, &hash);
            }
        }
    }

    /// Takes up the pruning that a stop has interrupted, and finds the promised paths whose
    /// records were lost. Reads no record of a path that is in order.
    pub(crate) fn resume_pruning(&self) -> Result<(), StoreError> {
        each_shared(&self.local, |cache, row| {
            let Build { hash, nar } = Build::of(&row.info);
            let directory = self.view.directory();
            let builds = directory.builds(cache.id, hash);
            let is_in_order = builds == [nar] && directory.quarantined_at(cache.id, hash).is_none();
            let is_known = !builds.is_empty() || directory.removal_reason(cache.id, hash).is_some();
            drop(directory);
            if !is_in_order && (is_known || self.promises.is_promised(cache.id, row)) {
                self.prune(cache.id, &hash)?;
            }
            Ok(())
        })
    }
}
