//! Decides whether a path is still in its cache. A removal must not be undone by a member that missed it.
//!
//! A removal on request is two records. The [`PathRemovalRecord`](crate::record::PathRemovalRecord) names the path's
//! records, so a concurrent push survives it, and a checkpoint drops it with them. The tombstone names the path and a
//! time, and stays for [`Directory::TOMBSTONE_LIFETIME`].
//!
//! A tombstone does not affect the record of a new push. It ends whatever only repeats a push from before its time: a
//! stored path of a member that comes back, a peer's reply, or a *renewal*, which is a record that is written again
//! without a push and lists the original ones in `renews`. A record's `origin` is `Push` for a new push, `Repeat` for a
//! renewal, and `Unstated` if an older program wrote it.
//!
//! A path that was removed as unneeded can [return](super::returns).
//!
//! A quarantine also ends the pushes that it does not name. Only a record whose author had seen the quarantine lifts
//! it. Reasons rise in severity: `Expired`, `Removed`, `Quarantine`.
//!
//! Tombstones end, so a member that was cut off for more than a year publishes only new pushes until it has caught up.
//! One that joins again after so long deletes the paths that the cluster no longer has.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use attic_store::{CacheName, NarHash, StorePathHash};

use crate::directory::changes::DirectoryChange;
use crate::directory::views::{PathStatus, RenewalOfRemovedPush};
use crate::directory::{Directory, Tombstone};
use crate::ids::{CacheId, NodeId, RecordId};
use crate::log::{LogError, LogStore};
use crate::membership::time::UnixTime;
use crate::record::{
    NarTag, OriginalPush, PathRecord, Record, RemovalMarks, RemovalReason, TombstoneRecord,
    VersionTag,
};

impl Directory {
    /// How long a tombstone outlasts checkpoints: 400 days.
    pub const TOMBSTONE_LIFETIME: Duration = Duration::from_hours(400 * 24);

    /// Why a path was removed, if its latest tombstone is from `pushed_at` or later.
    pub fn removed_since(
        &self,
        cache: CacheId,
        hash: StorePathHash,
        pushed_at: UnixTime,
    ) -> Option<RemovalReason> {
        let tombstone = self.tombstone(cache, hash)?;
        (u64::from(tombstone.at) >= pushed_at.0).then_some(tombstone.reason)
    }

    /// The time to record for a push at `now`. It follows every known removal of the path, even if clocks disagree.
    pub fn push_time(&self, cache: CacheId, hash: StorePathHash, now: UnixTime) -> UnixTime {
        match self.tombstone(cache, hash) {
            Some(tombstone) => now.max(UnixTime(u64::from(tombstone.at) + 1)),
            None => now,
        }
    }

    /// The time of the path's latest quarantine, even if a push has lifted it.
    pub fn quarantined_at(&self, cache: CacheId, hash: StorePathHash) -> Option<UnixTime> {
        self.valid_tombstones(cache, hash)
            .filter(|tombstone| tombstone.reason == RemovalReason::Quarantine)
            .map(|tombstone| UnixTime(tombstone.at.into()))
            .max()
    }

    /// The paths of a cache that a record has quarantined, with the time. Includes lifted and unauthorised quarantines.
    pub fn quarantines(&self, cache: CacheId) -> impl Iterator<Item = (StorePathHash, UnixTime)> {
        let number = self.cache_numbers.number(&cache);
        number
            .into_iter()
            .flat_map(|number| self.tombstones.with_prefix(number, |row| row.cache))
            .filter(|row| row.reason == RemovalReason::Quarantine)
            .map(|row| (StorePathHash::from_bytes(row.hash), UnixTime(row.at.into())))
    }

    /// The time of the quarantine that a push of this path version would lift. The push of another version does not
    /// lift it for this one, which may be the very contents that were quarantined.
    pub fn quarantine_of_version(
        &self,
        cache: CacheId,
        hash: StorePathHash,
        nar: NarTag,
    ) -> Option<UnixTime> {
        let at = self.quarantined_at(cache, hash)?;
        (!self.versions(cache, hash).contains(&nar)).then_some(at)
    }

    /// The versions of a path that are known to have been quarantined, each with the time.
    pub fn quarantined_versions(
        &self,
        cache: CacheId,
        hash: StorePathHash,
    ) -> Vec<(UnixTime, NarTag)> {
        let mut versions = Vec::new();
        for tombstone in self.valid_tombstones(cache, hash) {
            if let Some(nars) = self.quarantined_versions.get(tombstone) {
                let at = UnixTime(tombstone.at.into());
                versions.extend(nars.iter().map(|nar| (at, *nar)));
            }
        }
        versions
    }

    /// The versions that a new quarantine of a path must name: the live ones, or else the removed or expired ones.
    pub fn versions_to_quarantine<L: LogStore>(
        &self,
        log: &L,
        cache: CacheId,
        hash: StorePathHash,
    ) -> Result<BTreeSet<NarTag>, LogError> {
        let mut nars = BTreeSet::from_iter(self.versions(cache, hash));
        if nars.is_empty() {
            for record in self.logged_records(log, cache, hash)? {
                nars.insert(NarTag::of(&record.info.nar_hash));
            }
        }
        Ok(nars)
    }

    /// The time of the latest quarantine, or 0. A push states it, to show that its author has seen that quarantine.
    pub fn seen_quarantine(&self, cache: CacheId, hash: StorePathHash) -> UnixTime {
        self.quarantined_at(cache, hash).unwrap_or(UnixTime(0))
    }

    /// Whether the cache still has a path that a member stores with `nar` since a push at `pushed_at`, and if not, why.
    pub fn status<L: LogStore>(
        &self,
        log: &L,
        (cache, hash): (CacheId, StorePathHash),
        nar: &NarHash,
        pushed_at: UnixTime,
    ) -> Result<PathStatus, LogError> {
        let winner = match self.path(log, cache, hash)? {
            Some((_, record)) if record.info.nar_hash == *nar => {
                return Ok(PathStatus::Alive(Box::new(record)));
            }
            other => other,
        };
        if self.is_version_quarantined(log, cache, hash, nar)? {
            return Ok(PathStatus::Removed);
        }
        // The path may have been pushed again, with any NAR. `is_removed` says that a removal follows all its pushes.
        let last_push = pushed_at.max(self.last_push(log, cache, hash)?);
        let is_removed = self.removed_since(cache, hash, last_push).is_some();
        if let Some((dot, record)) = winner {
            // The cache serves another version, the `winner`. The stored one is `Removed` if a removal came after its
            // own push and no valid record publishes it, with one exception. If a later push has outlived the removal
            // and no member promises to keep the winner, the stored NAR may be the path's last copy, so it must stay.
            let winning = VersionTag::new(&hash, NarTag::of(&record.info.nar_hash));
            let is_needless = is_removed || self.promisers(cache, winning).next().is_some();
            if is_needless
                && self.removed_since(cache, hash, pushed_at).is_some()
                && self.version(log, cache, hash, NarTag::of(nar))?.is_none()
            {
                return Ok(PathStatus::Removed);
            }
            return Ok(PathStatus::Replaced(dot, Box::new(record)));
        }
        // Nothing is served, yet a record is left that no removal has ended. The key to verify it may still arrive.
        if self.live_dots(cache, hash).len() > self.stale_renewals(log, cache, hash)?.len() {
            return Ok(PathStatus::Unverified);
        }
        if is_removed {
            return Ok(PathStatus::Removed);
        }
        // No tombstone ends this push, but the path's records may have been removed. `Unrecorded` means that no removal
        // applies and no log mentions the push: it was never announced, or has expired long ago.
        Ok(match self.record_removal_reason(cache, hash) {
            Some(RemovalReason::Expired) => PathStatus::Expired,
            // Without a tombstone the removal has no time, so this push cannot be shown to be later.
            Some(_) if self.tombstone(cache, hash).is_none() => PathStatus::Removed,
            _ if self.quarantined_at(cache, hash).is_some() => PathStatus::Removed,
            Some(_) | None => PathStatus::Unrecorded,
        })
    }

    /// Whether the path has a quarantine that no record of this version lifts, so that a faulty build stays out even if
    /// its records have expired or left the logs. An unpublished version also needs a push later than the quarantine.
    pub(super) fn is_version_quarantined<L: LogStore>(
        &self,
        log: &L,
        cache: CacheId,
        hash: StorePathHash,
        nar: &NarHash,
    ) -> Result<bool, LogError> {
        let Some(at) = self.quarantined_at(cache, hash) else {
            return Ok(false);
        };
        let is_published = self.versions(cache, hash).contains(&NarTag::of(nar));
        let mut records = self.logged_records(log, cache, hash)?;
        records.retain(|record| record.info.nar_hash == *nar);
        Ok(records.iter().all(|record| {
            record.is_ended_by_quarantine(at) || (!is_published && record.pushed_at() <= at)
        }))
    }

    fn is_under_quarantine(&self, record: &PathRecord) -> bool {
        let quarantine = self.quarantined_at(record.cache, *record.info.path.hash());
        quarantine.is_some_and(|at| record.is_ended_by_quarantine(at))
    }

    /// Whether a record from a peer's reply may be served before its author's log has brought it here.
    pub fn may_serve_peer_record(&self, record: &PathRecord) -> bool {
        let hash = *record.info.path.hash();
        if self.is_under_quarantine(record) {
            return false;
        }
        if let OriginalPush::Repeat(at) = record.origin
            && self.removed_since(record.cache, hash, at).is_some()
        {
            return false;
        }
        // The path was never removed, or has only expired.
        if self.removal_reason(record.cache, hash) <= Some(RemovalReason::Expired) {
            return true;
        }
        // Unless both the push and the removal have a time, only the logs can show that the path was pushed again.
        record.origin != OriginalPush::Unstated
            && self.tombstone(record.cache, hash).is_some()
            && self
                .removed_since(record.cache, hash, record.pushed_at())
                .is_none()
    }

    /// Whether tombstones may have expired since `me` last received a segment from another member.
    pub fn may_have_missed_removals(&self, me: NodeId, now: UnixTime) -> bool {
        let members = self.members_at(now).map(|member| member.node);
        let others = members.filter(|node| *node != me);
        // `hlc` is the latest time in a member's log, in milliseconds.
        let last_contact = others.map(|node| UnixTime(self.hlc(node) / 1000)).max();
        last_contact.is_some_and(|at| Self::is_past_tombstone_lifetime(at, now))
    }

    /// Whether a member that was last in contact at `then` may have missed a removal whose tombstone has expired.
    pub fn is_past_tombstone_lifetime(then: UnixTime, now: UnixTime) -> bool {
        now.since(then) > Self::TOMBSTONE_LIFETIME - CLOCK_MARGIN
    }

    /// Why a path is no longer in a cache. `None` if it is there, or nothing is known of it.
    pub fn removal_reason(&self, cache: CacheId, hash: StorePathHash) -> Option<RemovalReason> {
        if !self.versions(cache, hash).is_empty() {
            return None;
        }
        match self.tombstone(cache, hash) {
            Some(tombstone) => Some(tombstone.reason),
            None => self.record_removal_reason(cache, hash),
        }
    }

    /// The dots of the original pushes that a path's live records announce or renew. Empty if too many for `renews`.
    pub fn renewed_pushes<L: LogStore>(
        &self,
        log: &L,
        cache: CacheId,
        hash: StorePathHash,
    ) -> Result<Vec<RecordId>, LogError> {
        let mut pushes = BTreeSet::new();
        for dot in self.live_dots(cache, hash) {
            match self.record(log, dot)? {
                Some(Record::Path(path)) if !path.renews.is_empty() => pushes.extend(path.renews),
                Some(_) | None => _ = pushes.insert(dot),
            }
        }
        if pushes.len() > PathRecord::RENEWS_MAX {
            pushes.clear();
        }
        Ok(pushes.into_iter().collect())
    }

    /// The records that a removal at `now` must name, and the time of its tombstone.
    ///
    /// They include the pushes that live records renew, which another node may be renewing too,
    /// and records that are removed already, since that removal may reach another node later.
    pub fn removal_targets<L: LogStore>(
        &self,
        log: &L,
        (cache, hash): (CacheId, StorePathHash),
        now: UnixTime,
    ) -> Result<(BTreeSet<RecordId>, UnixTime), LogError> {
        let mut dots = BTreeSet::new();
        if let Some((number, _)) = self.live_cache(cache) {
            let rows = self.path_rows(number, hash);
            dots.extend(rows.map(|row| self.dot(row.author, row.position)));
        }
        for dot in self.renewed_pushes(log, cache, hash)? {
            // `renews` is untrusted and may name any record.
            if !dots.contains(&dot)
                && let Some(Record::Path(path)) = self.record(log, dot)?
                && path.cache == cache
                && *path.info.path.hash() == hash
            {
                dots.insert(dot);
            }
        }
        Ok((dots, now.max(self.last_push(log, cache, hash)?)))
    }

    /// The tombstone to write for a path whose removal has left none, as in logs of 0.2.0 or older.
    pub fn missing_tombstone<L: LogStore>(
        &self,
        log: &L,
        cache: CacheId,
        hash: StorePathHash,
    ) -> Result<Option<TombstoneRecord>, LogError> {
        let Some((number, config)) = self.live_cache(cache) else {
            return Ok(None);
        };
        let Some(reason) = self.record_removal_reason(cache, hash) else {
            return Ok(None);
        };
        if reason == RemovalReason::Expired {
            return Ok(None);
        }
        // Uses the remover's clock, not this node's: a push that is not known here yet may be older than now.
        let mut at = None;
        for row in self.path_rows(number, hash) {
            for removal in self.removals_of(row.author, row.position, &config.genesis.name) {
                let remover = self.nodes.name(removal.by);
                // A removal may lack its tombstone if the path has none at all, or if the remover's log is of 0.2.0
                // or older, which shows in its having no heartbeat. `hlc` is in milliseconds.
                if self.presence(remover).is_none() || self.tombstone(cache, hash).is_none() {
                    at = at.max(Some(UnixTime(self.hlc(remover) / 1000)));
                }
            }
        }
        let pushed_at = self.last_push(log, cache, hash)?;
        let Some(at) = at else {
            return Ok(None);
        };
        if self.removed_since(cache, hash, pushed_at).is_some() {
            return Ok(None);
        }
        let at = at.max(pushed_at);
        Ok(Some(TombstoneRecord {
            cache,
            // The time is only an estimate. In a quarantine, it could wrongly end a later push.
            reason: RemovalReason::Removed,
            at,
            paths: vec![hash],
            versions: Vec::new(),
            marks: RemovalMarks::default(),
        }))
    }

    /// The paths of a cache that have a removed record, or a live one and a tombstone. Only they can have [stale
    /// renewals](Self::stale_renewals) or [a missing tombstone](Self::missing_tombstone).
    pub fn removals_to_review(&self, cache: CacheId) -> Vec<StorePathHash> {
        let Some((number, config)) = self.live_cache(cache) else {
            return Vec::new();
        };
        if self.removals.len() + self.tombstones.len() == 0 {
            return Vec::new();
        }
        let mut paths = Vec::new();
        for row in self.rows_after(number, None) {
            let hash = row.store_path_hash();
            let is_removed = self.is_removed(row.author, row.position, &config.genesis.name);
            if paths.last() != Some(&hash) && (is_removed || self.tombstone(cache, hash).is_some())
            {
                paths.push(hash);
            }
        }
        paths
    }

    /// A path's live records that only repeat a removed push, or are under quarantine. Only the tombstone hides
    /// them, and a checkpoint keeps them, so they must be removed before the tombstone expires.
    pub fn stale_renewals<L: LogStore>(
        &self,
        log: &L,
        cache: CacheId,
        hash: StorePathHash,
    ) -> Result<Vec<RenewalOfRemovedPush>, LogError> {
        let mut stale = Vec::new();
        if self.removals.len() + self.tombstones.len() == 0 {
            return Ok(stale);
        }
        for dot in self.live_dots(cache, hash) {
            if let Some(Record::Path(path)) = self.record(log, dot)?
                && let Some(reason) = self.stale_reason(log, dot, &path)?
            {
                stale.push(RenewalOfRemovedPush { dot, reason });
            }
        }
        Ok(stale)
    }

    /// Why a record has ended although no removal names it: it only repeats a removed push, or is under quarantine.
    pub(super) fn stale_reason<L: LogStore>(
        &self,
        log: &L,
        dot: RecordId,
        path: &PathRecord,
    ) -> Result<Option<RemovalReason>, LogError> {
        let hash = *path.info.path.hash();
        // A renewal ends when all the pushes that it renews have been removed.
        if let Some(config) = self.cache(path.cache)
            && let Some(reason) = self.common_removal_reason(&path.renews, &config.genesis.name)
        {
            return Ok(Some(reason));
        }
        let Some(tombstone) = self.tombstone(path.cache, hash) else {
            return Ok(None);
        };
        if self.is_under_quarantine(path) {
            return Ok(Some(RemovalReason::Quarantine));
        }
        let removed_since = self.removed_since(path.cache, hash, path.pushed_at());
        Ok(match path.origin {
            OriginalPush::Push(_) => None,
            OriginalPush::Repeat(_) => removed_since,
            // An older program does not mark a new push. A record that was written long after the push only repeats it.
            OriginalPush::Unstated if path.renews.is_empty() => {
                if is_announced_long_after_use(log, dot, path)? {
                    removed_since
                } else {
                    None
                }
            }
            OriginalPush::Unstated => {
                // An older program's renewal states no push time, so it is judged by the pushes that it renews. If the
                // author of one still has another live record, that push has survived. If one was by the renewal's own
                // author, the renewal itself has superseded it, so the times decide. Otherwise they were all removed.
                let live = self.live_dots(path.cache, hash);
                let is_live = |push: &RecordId| {
                    live.iter()
                        .any(|other| other.node == push.node && *other != dot)
                };
                if path.renews.iter().any(is_live) {
                    None
                } else if path.renews.iter().any(|push| push.node == dot.node) {
                    removed_since
                } else {
                    Some(tombstone.reason)
                }
            }
        })
    }

    /// The mildest reason for which `dots` were removed; `None` unless they all were.
    fn common_removal_reason(&self, dots: &[RecordId], name: &CacheName) -> Option<RemovalReason> {
        let most_severe = |dot: &RecordId| {
            let (author, position) = self.locate(dot)?;
            self.removals_of(author, position, name)
                .map(|removal| removal.reason)
                .max()
        };
        dots.iter().map(most_severe).min().flatten()
    }

    /// Why the records of a path were removed, while the logs have them and none is published. The mildest reason among
    /// the records counts, since the author of a more severe removal did not mean or know the other record.
    fn record_removal_reason(&self, cache: CacheId, hash: StorePathHash) -> Option<RemovalReason> {
        let (number, config) = self.live_cache(cache)?;
        let name = &config.genesis.name;
        let mut mildest = None;
        for row in self.path_rows(number, hash) {
            if self.is_published(row, name) {
                return None;
            }
            let removals = self.removals_of(row.author, row.position, name);
            let most_severe = removals.map(|removal| removal.reason).max();
            mildest = mildest.into_iter().chain(most_severe).min();
        }
        mildest
    }

    /// The latest push among the records of a path that the logs have, removed ones included.
    pub fn last_push<L: LogStore>(
        &self,
        log: &L,
        cache: CacheId,
        hash: StorePathHash,
    ) -> Result<UnixTime, LogError> {
        let records = self.logged_records(log, cache, hash)?;
        let latest = records.iter().map(PathRecord::pushed_at).max();
        Ok(latest.unwrap_or(UnixTime(0)))
    }

    /// The writers' records of a path, removed ones included.
    fn logged_records<L: LogStore>(
        &self,
        log: &L,
        cache: CacheId,
        hash: StorePathHash,
    ) -> Result<Vec<PathRecord>, LogError> {
        let mut records = Vec::new();
        let Some((number, config)) = self.live_cache(cache) else {
            return Ok(records);
        };
        for row in self.path_rows(number, hash) {
            let dot = self.dot(row.author, row.position);
            if self.was_ever_writer(dot.node, &config.genesis.name)
                && let Some(Record::Path(path)) = self.record(log, dot)?
            {
                records.push(path);
            }
        }
        Ok(records)
    }

    /// The latest tombstone of a path by a writer of its cache.
    pub(super) fn tombstone(&self, cache: CacheId, hash: StorePathHash) -> Option<&Tombstone> {
        self.valid_tombstones(cache, hash)
            .max_by_key(|tombstone| (tombstone.at, tombstone.reason))
    }

    pub(super) fn valid_tombstones(
        &self,
        cache: CacheId,
        hash: StorePathHash,
    ) -> impl Iterator<Item = &Tombstone> {
        let number = self.cache_numbers.number(&cache).into_iter();
        let all = number.flat_map(move |number| self.tombstone_rows(number, hash));
        all.filter(move |tombstone| self.is_by_writer(cache, tombstone.by))
    }

    fn tombstone_rows(&self, cache: u16, hash: StorePathHash) -> impl Iterator<Item = &Tombstone> {
        let path = (cache, *hash.as_bytes());
        self.tombstones
            .with_prefix(path, |row| (row.cache, row.hash))
    }

    /// Indexes a node's tombstones, keeping its latest for each path and reason. `by` is the node's index in `nodes`.
    pub(super) fn fold_tombstones(&mut self, by: u32, tombstones: &TombstoneRecord) -> Option<()> {
        let cache = self.intern_cache(by, tombstones.cache)?;
        let at = unix_seconds(tombstones.at);
        let mut versions: BTreeMap<StorePathHash, Vec<NarTag>> = BTreeMap::new();
        for (hash, nar) in &tombstones.versions {
            versions.entry(*hash).or_default().push(*nar);
        }
        for hash in &tombstones.paths {
            let older = self
                .tombstone_rows(cache, *hash)
                .find(|row| row.by == by && row.reason == tombstones.reason);
            match older.copied() {
                Some(older) if older.at > at => continue,
                Some(older) => {
                    self.tombstones.remove(&older);
                    self.quarantined_versions.remove(&older);
                }
                None => {}
            }
            let reason = tombstones.reason;
            let tombstone = Tombstone {
                cache,
                hash: *hash.as_bytes(),
                by,
                at,
                reason,
                marks: tombstones.marks,
            };
            self.tombstones.insert(tombstone);
            if let Some(versions) = versions.remove(hash) {
                self.quarantined_versions.insert(tombstone, versions);
            }
            // The change is reported even without a record, since the path may be stored from a peer's reply.
            self.changes.add(DirectoryChange::Path {
                cache: tombstones.cache,
                hash: *hash,
            });
        }
        Some(())
    }

    /// Drops the tombstones that a checkpoint need not keep: expired and superseded ones. Returns whether any is left.
    pub(super) fn retain_live_tombstones(&self, by: u32, tombstones: &mut TombstoneRecord) -> bool {
        // The author's last heartbeat tells the time, because a log's clock never recovers from a jump into the future.
        if let Some(presence) = self.presence(self.nodes.name(by))
            && presence.at.since(tombstones.at) > Self::TOMBSTONE_LIFETIME
        {
            return false;
        }
        let at = unix_seconds(tombstones.at);
        if let Some(cache) = self.cache_numbers.number(&tombstones.cache) {
            tombstones.retain(|hash| {
                self.tombstone_rows(cache, *hash)
                    .any(|row| row.by == by && row.at == at)
            });
        }
        !tombstones.paths.is_empty()
    }
}

/// Whether the record was written well after the path's last push or read (`used_at`), as when an older program rejoins
/// and announces all its paths anew. Returns false once a checkpoint has replaced the record's segment.
fn is_announced_long_after_use<L: LogStore>(
    log: &L,
    dot: RecordId,
    path: &PathRecord,
) -> Result<bool, LogError> {
    let Some(segment) = log.segment(dot.node, dot.seq)? else {
        return Ok(false);
    };
    let written_at = UnixTime(segment.head().hlc / 1000);
    Ok(path.used_at != UnixTime(0) && written_at.since(path.used_at) > ANNOUNCED_WITHIN)
}

pub(super) fn unix_seconds(time: UnixTime) -> u32 {
    u32::try_from(time.0).unwrap_or(u32::MAX)
}

/// A push is in the log within this time, unless its node stops in between.
const ANNOUNCED_WITHIN: Duration = Duration::from_secs(2);
/// Allows for clock skew, and for a member that was a little behind at its last contact.
const CLOCK_MARGIN: Duration = Duration::from_hours(30 * 24);
