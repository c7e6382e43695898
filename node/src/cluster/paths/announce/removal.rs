//! Removes paths from the cluster when a user requests it, and deletes this node's copies of removed paths.
//!
//! A removal is two records in this node's log. A `Remove` cancels the records that announced the path, by their dots.
//! A tombstone names the path and a time, so that members do not announce earlier pushes again. The tombstone of a
//! quarantine also lists the known versions.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use attic_p2p::directory::PathStatus;
use attic_p2p::ids::{CacheId, RecordId};
use attic_p2p::membership::time::UnixTime;
use attic_p2p::quarantine::{QuarantineKind, tags_to_list};
use attic_p2p::record::{
    NarTag, PathRemovalRecord, Record, RemovalMarks, RemovalReason, TombstoneRecord,
};
use attic_store::record::PathRow;
use attic_store::{StoreError, StorePathHash};

use crate::caches::removals::{QuarantineTimes, QuarantinedVersions};
use crate::caches::{CacheError, SharedCache};
use crate::cluster::log_writer::{CommitError, PendingCommit};
use crate::cluster::membership::members::now;
use crate::cluster::paths::announce::PathAnnouncer;
use crate::cluster::replica::change_error::LogChangeError;

type VersionsByPath = BTreeMap<StorePathHash, BTreeSet<NarTag>>;
/// The paths that can share a tombstone, by its time and marks.
type TombstoneGroups = BTreeMap<(UnixTime, RemovalMarks), Vec<StorePathHash>>;

impl PathAnnouncer {
    /// Removes paths from the cluster, and returns once the log has the removal. Referrers must come before their
    /// references, or a member that has only a part of the log would find those needed.
    pub(crate) fn remove(
        &self,
        cache: &SharedCache,
        paths: &[(StorePathHash, RemovalMarks)],
        rows: &[PathRow],
        quarantine: Option<QuarantineKind>,
    ) -> Result<(), LogChangeError> {
        if paths.is_empty() {
            return Ok(());
        }
        let hashes: Vec<_> = paths.iter().map(|(hash, _)| *hash).collect();
        if self.context.log.is_stuck() {
            return Err(CommitError::TimedOut.into());
        }
        // The paths are cleared from the outbox, so that they are not announced later. Announcements in flight must
        // reach the log first, because they would survive a removal that does not name them.
        self.clear(cache.id, &hashes);
        self.context.log.barrier().wait()?;
        let now = now();
        let mut versions = VersionsByPath::new();
        let mut reason = RemovalReason::Removed;
        let view = &self.context.view;
        if let Some(kind) = quarantine {
            reason = RemovalReason::Quarantine;
            for hash in &hashes {
                let nars = view
                    .read(|directory, log| directory.versions_to_quarantine(log, cache.id, *hash));
                versions.insert(*hash, nars?);
            }
            for PathRow { info, .. } in rows {
                let nars = versions.entry(*info.path.hash()).or_default();
                nars.insert(NarTag::of(&info.nar_hash));
            }
            // A checkpoint drops its author's earlier quarantine, so the new one repeats what those have listed.
            for (hash, nars) in &mut versions {
                let earlier = view.directory().quarantined_versions(cache.id, *hash);
                *nars = tags_to_list(kind, nars.iter().copied(), &earlier);
            }
        }
        let mut commit = PendingCommit::default();
        for batch in paths.chunks(PATHS_PER_TOMBSTONE_MAX) {
            let mut dots = Vec::new();
            let mut groups = TombstoneGroups::new();
            for &(hash, marks) in batch {
                // To cover the last push, `at` is that push's time if it is later than `now`.
                let (records, at) = view
                    .read(|directory, log| directory.removal_targets(log, (cache.id, hash), now))?;
                dots.extend(records);
                groups.entry((at, marks)).or_default().push(hash);
            }
            // The tombstones come first, so that no member sees a removal without one.
            commit.add(self.write_tombstones(cache, reason, groups, &versions));
            commit.add(self.remove_records(&dots, reason));
        }
        Ok(commit.wait()?)
    }

    /// Announces the quarantines that were set before a cache was shared. It skips paths that were pushed again since,
    /// because a tombstone would remove them.
    pub(crate) fn announce_quarantines(
        &self,
        cache: &SharedCache,
    ) -> Result<PendingCommit, LogChangeError> {
        let mut groups = TombstoneGroups::new();
        let local = &self.context.local;
        let quarantines = local.removals.quarantines(&cache.name);
        for (hash, at) in quarantines.map_err(CacheError::from)? {
            if local.store.listed_path(&cache.name, &hash)?.is_none() {
                let key = (UnixTime(at), RemovalMarks::default());
                groups.entry(key).or_default().push(hash);
            }
        }
        let known = local.removals.quarantined_versions(&cache.name);
        let mut versions = VersionsByPath::new();
        for (hash, known) in known.map_err(CacheError::from)? {
            versions.insert(hash, tags_to_list(QuarantineKind::Banned, [], &known));
        }
        Ok(self.write_tombstones(cache, RemovalReason::Quarantine, groups, &versions))
    }

    /// Saves the cluster's quarantines locally, so that they still apply after this node has left the cluster.
    pub(crate) fn save_quarantines(&self) -> io::Result<()> {
        for cache in self.context.local.caches.shared() {
            let directory = self.context.view.directory();
            let mut quarantines = QuarantineTimes::new();
            let mut versions = QuarantinedVersions::new();
            for hash in directory.all_known_paths(cache.id) {
                if let Some(at) = directory.quarantined_at(cache.id, hash) {
                    quarantines.insert(hash, at.0);
                    let known = directory.quarantined_versions(cache.id, hash);
                    versions.insert(hash, known.iter().map(|(at, nar)| (at.0, *nar)).collect());
                }
            }
            drop(directory);
            let removals = &self.context.local.removals;
            // The store's reserved space lets this succeed on a full disk.
            let save = || removals.add_quarantines(&cache.name, &quarantines, &versions);
            self.context.local.write_with_reserve(save)?;
        }
        Ok(())
    }

    fn write_tombstones(
        &self,
        cache: &SharedCache,
        reason: RemovalReason,
        groups: TombstoneGroups,
        versions: &VersionsByPath,
    ) -> PendingCommit {
        let mut commit = PendingCommit::default();
        for ((at, marks), paths) in groups {
            for paths in paths.chunks(PATHS_PER_TOMBSTONE_MAX) {
                let mut path_versions = Vec::new();
                for hash in paths {
                    let nars = versions.get(hash).into_iter().flatten().take(VERSIONS_MAX);
                    path_versions.extend(nars.map(|nar| (*hash, *nar)));
                }
                let record = Record::Tombstones(TombstoneRecord {
                    cache: cache.id,
                    reason,
                    at,
                    paths: paths.to_vec(),
                    versions: path_versions,
                    marks,
                });
                commit.add(self.context.log.append_for(cache, vec![record]));
            }
        }
        commit
    }

    pub(crate) fn remove_records(&self, dots: &[RecordId], reason: RemovalReason) -> PendingCommit {
        let mut commit = PendingCommit::default();
        for dots in dots.chunks(DOTS_PER_RECORD_MAX) {
            let dots = dots.to_vec();
            let record = Record::Remove(PathRemovalRecord { dots, reason });
            commit.add(self.context.log.append(vec![record]));
        }
        commit
    }

    /// Runs [`Self::finish_removal`] for every path whose removal may be incomplete.
    pub(crate) fn review_removals(&self) {
        for cache in self.context.local.caches.shared() {
            let paths = self.context.view.directory().removals_to_review(cache.id);
            for hash in paths {
                self.finish_removal(cache.id, &hash);
            }
        }
    }

    /// Removes a path's stale records: those that repeat a removed push or are under quarantine. Only the tombstone
    /// hides them, so the path would come back when that expires. This also adds the tombstone that a removal in a log
    /// of 0.2.0 or older lacks. Without the right to write the cache, a node removes only its own records.
    pub(crate) fn finish_removal(&self, id: CacheId, hash: &StorePathHash) {
        let stale = self.context.view.stale_renewals(id, hash);
        let tombstones = self.context.view.missing_tombstone(id, hash);
        if stale.is_empty() && tombstones.is_none() {
            return;
        }
        let may_write = self.context.view.may_write(self.context.view.me, id);
        for record in stale {
            if may_write || record.dot.node == self.context.view.me {
                self.remove_records(&[record.dot], record.reason).detach();
            }
        }
        if may_write
            && let Some(tombstones) = tombstones
            && let Some(cache) = self.context.local.caches.find_shared(&id)
        {
            let record = Record::Tombstones(tombstones);
            self.context.log.append_for(&cache, vec![record]).detach();
        }
    }

    /// Deletes a stored path, unless it is being pushed, or its `status` in the directory has changed since the caller
    /// read it. It then withdraws this node's promise. Returns whether it is gone.
    pub(crate) fn delete_row(
        &self,
        cache: &SharedCache,
        row: &PathRow,
        status: &PathStatus,
    ) -> Result<bool, StoreError> {
        let hash = row.info.path.hash();
        // Re-signing reads the row and writes it back under this lock, so it cannot restore the deleted row.
        let locks = cache.lifecycle.paths.lock(&[*hash]);
        let local = &self.context.local;
        let Some(stored) = local.store.listed_path(&cache.name, hash)? else {
            return Ok(true);
        };
        // A push writes the outbox and then looks up the row, so under this lock it is seen here or finds the row gone.
        let outbox = self.outbox.lock();
        if outbox.read().contains(cache.id, hash)
            || stored.info.nar_hash != row.info.nar_hash
            || self.status(cache.id, &stored) != *status
        {
            return Ok(false);
        }
        let removed = local.store.remove(&cache.name, &[*hash]);
        // A removed path must not be served even if its deletion fails, so the store then hides it.
        if removed.is_err() && *status == PathStatus::Removed {
            local.store.withhold(&stored);
        }
        local.narinfos.invalidate(&(cache.serial, *hash));
        removed?;
        drop(outbox);
        drop(locks);
        self.promises
            .withdraw_deleted(cache, std::slice::from_ref(row))?;
        Ok(true)
    }
}

const DOTS_PER_RECORD_MAX: usize = 64;
/// This many paths, with `VERSIONS_MAX` versions each, still fit into one record.
const PATHS_PER_TOMBSTONE_MAX: usize = 128;
const VERSIONS_MAX: usize = 12;
