//! Finds the stored paths that were removed as unneeded although they are needed, and announces their
//! [return](find_needed).

use std::collections::BTreeSet;

use attic_p2p::directory::returns::{StoredReferrer, find_needed};
use attic_p2p::ids::CacheId;
use attic_p2p::log::LogError;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::OriginalPush;
use attic_store::record::PathRow;
use attic_store::{NarHash, StorePathHash};

use crate::caches::SharedCache;
use crate::caches::announce::{ANNOUNCE_BATCH_LEN, AnnounceCause};
use crate::cluster::paths::announce::PathAnnouncer;
use crate::cluster::replica::change_error::LogChangeError;

impl PathAnnouncer {
    /// Returns whether a stored path was removed, and would return if something needed it.
    pub(crate) fn may_return(&self, cache: CacheId, row: &PathRow) -> Result<bool, LogError> {
        let key = (cache, *row.info.path.hash());
        let at = self.context.view.read(|directory, log| {
            directory.return_time(log, key, &row.info.nar_hash, UnixTime(row.pushed_at))
        })?;
        Ok(at.is_some())
    }

    /// Returns those of `hashes` that [may return](Self::may_return), but that nothing needs. `awaits_record` tells
    /// whether a stored path has a record on its way to the directory.
    pub(crate) fn find_unneeded(
        &self,
        cache: &SharedCache,
        hashes: &[StorePathHash],
        awaits_record: impl Fn(StorePathHash) -> bool,
    ) -> Result<BTreeSet<StorePathHash>, LogChangeError> {
        let store = &self.context.local.store;
        let view = &self.context.view;
        let mut removed = BTreeSet::new();
        for hash in hashes {
            if view.has_tombstone(cache.id, hash)
                && let Some(row) = store.listed_path(&cache.name, hash)?
                && self.may_return(cache.id, &row)?
            {
                removed.insert(*hash);
            }
        }
        if removed.is_empty() {
            return Ok(removed);
        }
        // A push that has found its references before the removal arrived must be in the outbox before the search.
        drop(cache.lifecycle.references.write());
        let pins = view.pins(cache.id);
        let pins = pins.iter().map(|(_, pin)| *pin.path.hash());
        let needed =
            find_needed(&removed, pins, |paths| {
                // The store is read first, or a record that leaves the outbox between the two reads would be missed.
                let mut stored = Vec::new();
                for hash in store.referrer_candidates(&cache.name, paths)? {
                    stored.extend(store.listed_path(&cache.name, &hash)?.map(|row| {
                        StoredReferrer {
                            awaits_record: awaits_record(hash),
                            pushed_at: UnixTime(row.pushed_at),
                            info: row.info,
                        }
                    }));
                }
                let found =
                    view.read(|directory, log| directory.referrers(log, cache.id, paths, &stored));
                Ok::<_, LogChangeError>(found?)
            })?;
        Ok(&removed - &needed)
    }

    /// Announces the return of stored paths. Their outbox entries keep them from being deleted until the log has it.
    pub(crate) fn announce_returns(
        &self,
        cache: &SharedCache,
        hashes: &[StorePathHash],
    ) -> Result<(), LogChangeError> {
        let log = &self.context.log;
        // After a long absence, the cluster may have forgotten a later removal.
        if !log.may_append_for(cache)
            || log.is_stuck()
            || self.context.view.may_have_missed_removals()
        {
            return Ok(());
        }
        let queued = self.add_to_outbox(cache.id, hashes, AnnounceCause::Repeated)?;
        for group in queued.chunks(ANNOUNCE_BATCH_LEN) {
            let _locks = cache.lifecycle.paths.lock(group);
            let mut records = Vec::new();
            for hash in group {
                let Some(mut record) = self.path_record(cache, hash)? else {
                    continue;
                };
                let found =
                    self.return_times((cache.id, *hash), &record.info.nar_hash, record.pushed_at());
                let Some((at, seen_quarantine)) = found? else {
                    // The path has changed since it was planned. This clears its entry, and has it planned again.
                    self.announce(cache, &[*hash], AnnounceCause::Repeated);
                    continue;
                };
                tracing::info!(path = %record.info.path, cache = %cache.name, "a removed path is needed, and returns");
                record.origin = OriginalPush::Repeat(at);
                record.seen_quarantine = Some(seen_quarantine);
                records.push(record);
            }
            self.append_paths(cache, records);
        }
        Ok(())
    }

    /// Returns the times of the push and of the lifted quarantine that a return states. One lock covers both, so that a
    /// return never lifts a quarantine that has just arrived.
    fn return_times(
        &self,
        (cache, hash): (CacheId, StorePathHash),
        nar: &NarHash,
        pushed_at: UnixTime,
    ) -> Result<Option<(UnixTime, UnixTime)>, LogError> {
        self.context.view.read(|directory, log| {
            let at = directory.return_time(log, (cache, hash), nar, pushed_at)?;
            Ok(at.map(|at| (at, directory.seen_quarantine(cache, hash))))
        })
    }
}
