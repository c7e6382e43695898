//! Decides when a log may be dropped. A log has *ended* if its author, a CI job or a member that has left, will write
//! no more.
//!
//! The effect of a live record must outlast the log. So an administrator, the *heir*, first writes a *repeat* (a copy)
//! of each live record to its own log. If a record cannot be repeated with the same effect, the log stays.

use std::time::Duration;

use attic_store::StorePathHash;

use crate::directory::Directory;
use crate::directory::position::RecordPosition;
use crate::directory::removals::unix_seconds;
use crate::directory::repeats::RecordsToRepeat;
use crate::directory::views::OutdatedMember;
use crate::ids::{CacheId, NodeId, RecordId};
use crate::log::{LogError, LogStore};
use crate::membership::certificate::{CertIssuer, Certificate};
use crate::membership::gate::RENEWAL_GRACE;
use crate::membership::time::UnixTime;
use crate::record::{
    Attachment, OriginalPush, PathRecord, PathRemovalRecord, Record, RemovalReason,
    TombstoneRecord, TouchRecord,
};

impl Directory {
    /// The authors of the ended logs that this node has completely, oldest first.
    ///
    /// **Errors**: there are such logs, but an outdated member requires them to stay.
    pub fn ended_logs(&self, now: UnixTime) -> Result<Vec<NodeId>, OutdatedMember> {
        // CI jobs are not awaited, nor are members that are away longer than tombstones last.
        let oldest_heartbeat = self
            .members_at(now)
            .filter_map(|member| self.presence(member.node))
            .filter(|presence| {
                !presence.is_temporary && !Self::is_past_tombstone_lifetime(presence.at, now)
            })
            .map(|presence| presence.at)
            .min();
        let mut authors: Vec<_> = self
            .members()
            .filter(|author| self.has_ended(author, oldest_heartbeat, now))
            // A keeper's log has the certificate that verifies its journal. Changed rights are bound to the id.
            .filter(|author| {
                !self.was_ever_keeper(author.node) && self.rights(author.node).is_none()
            })
            .collect();
        if !authors.is_empty()
            && let Some(outdated) = self.find_outdated_member(now)
        {
            return Err(OutdatedMember(outdated));
        }
        authors.sort_by_key(|author| author.issued_at);
        Ok(authors.into_iter().map(|author| author.node).collect())
    }

    /// Whether the grace period after the author's end is over, and no member depends on its log to catch up.
    fn has_ended(
        &self,
        author: &Certificate,
        oldest_heartbeat: Option<UnixTime>,
        now: UnixTime,
    ) -> bool {
        let Some(gone_since) = self.gone_since(author.node, now) else {
            return false;
        };
        let end = gone_since.max(author.not_after);
        // The last segments of a killed job may have reached only a member that is offline. A member that has missed
        // a checkpoint would take removed records for live without it. In both cases, all members must be back first.
        let needs_heartbeats =
            self.left_at(author.node).is_none() || self.first_needed_seq(author.node) > 1;
        now > end.plus(LOG_GRACE_PERIOD) && (!needs_heartbeats || oldest_heartbeat > Some(end))
    }

    /// A member, other than a CI job, that may return and has not written a heartbeat with 0.9.0 or later.
    fn find_outdated_member(&self, now: UnixTime) -> Option<NodeId> {
        self.current_members()
            // A certificate from the cluster key admits its node for good; another, while it can be renewed.
            .filter(|member| {
                member.issuer == CertIssuer::Cluster || now <= member.not_after.plus(RENEWAL_GRACE)
            })
            .map(|member| member.node)
            .find(|node| {
                self.presence(*node)
                    .is_none_or(|presence| presence.is_outdated() && !presence.is_temporary)
            })
    }

    /// Adds to `repeats` the live records of `author` that are missing from the log of `heir`. Returns true if none
    /// is missing, so that the author's log can be dropped. Reads that entire log.
    pub fn collect_repeats<L: LogStore>(
        &self,
        log: &L,
        heir: NodeId,
        author: NodeId,
        repeats: &mut RecordsToRepeat,
    ) -> Result<bool, LogError> {
        // A repeat counts only if its author may write the cache. Also, every stored segment must have been applied.
        let may_write_all = self
            .member(heir)
            .is_some_and(|heir| heir.scopes.covers_all());
        if !may_write_all || heir == author || log.last_seq(author) != self.seq(author) {
            return Ok(false);
        }
        let (Some(heir), Some(number)) = (self.nodes.number(&heir), self.nodes.number(&author))
        else {
            return Ok(false);
        };
        // The heir must not vouch for a revoked member, whose log therefore stays while a record needs a repeat.
        let mut discarded = RecordsToRepeat::default();
        let repeats = if self.is_revoked(author) {
            &mut discarded
        } else {
            repeats
        };
        let mut review = EndedLogReview {
            directory: self,
            log,
            heir,
            author: number,
            repeats,
        };
        let mut has_all = true;
        for seq in self.first_needed_seq(author)..=self.seq(author) {
            let damaged = || LogError::damaged(author, seq);
            let segment = log.segment(author, seq)?.ok_or_else(damaged)?;
            for entry in segment.entries() {
                let opened = self.decode_record(number, &entry.record);
                has_all &= match (opened.record, RecordPosition::of(&entry.dot(author))) {
                    (Some(record), Some(position)) => review.check_or_repeat(position, record)?,
                    // An unreadable record may go only if it is sealed for a permanently revoked cache.
                    _ => opened.seal.is_some_and(|cache| self.is_ended(cache)),
                };
            }
        }
        Ok(has_all)
    }

    /// Builds one record to replace all live records of a path, with their latest times. `None` if they differ, since a
    /// new author could change which one is served. Also `None` if the path was quarantined or was removed after its
    /// push, since a repeat must not bring such a path back.
    pub fn merged_path_record<L: LogStore>(
        &self,
        log: &L,
        cache: CacheId,
        hash: StorePathHash,
    ) -> Result<Option<PathRecord>, LogError> {
        let (Some((_, mut repeat)), Some(config)) =
            (self.path(log, cache, hash)?, self.cache(cache))
        else {
            return Ok(None);
        };
        let mut pushed_at = repeat.pushed_at();
        for dot in self.live_dots(cache, hash) {
            if !self.was_ever_writer(dot.node, &config.genesis.name) {
                continue;
            }
            let Some(Record::Path(other)) = self.record(log, dot)? else {
                return Ok(None);
            };
            if !is_same_version(&repeat, &other) || self.stale_reason(log, dot, &other)?.is_some() {
                return Ok(None);
            }
            pushed_at = pushed_at.max(other.pushed_at());
            repeat.used_at = repeat.used_at.max(other.used_at);
            repeat.seen_quarantine = repeat.seen_quarantine.max(other.seen_quarantine);
        }
        if self.removed_since(cache, hash, pushed_at).is_some() {
            return Ok(None);
        }
        // The result carries the time of the push, and does not depend on earlier records (`renews`), which may go.
        repeat.origin = OriginalPush::Repeat(pushed_at);
        repeat.renews.clear();
        self.fill_in_pushers(log, &mut repeat)?;
        Ok(Some(repeat))
    }
}

/// Reviews one ended log. Each `check_or_repeat` method returns whether a record may be dropped. If not, it adds the
/// record to `repeats` if possible. `heir` and `author` are indices into `directory.nodes`.
struct EndedLogReview<'a, L> {
    directory: &'a Directory,
    log: &'a L,
    heir: u32,
    author: u32,
    repeats: &'a mut RecordsToRepeat,
}

impl<L: LogStore> EndedLogReview<'_, L> {
    fn check_or_repeat(
        &mut self,
        position: RecordPosition,
        record: Record,
    ) -> Result<bool, LogError> {
        let directory = self.directory;
        if let Some(cache) = written_cache(&record) {
            match self.counts_in(cache) {
                Some(true) => {}
                Some(false) => return Ok(true),
                None => return Ok(false),
            }
        }
        Ok(match record {
            Record::Path(path) => self.check_or_repeat_path(position, &path)?,
            Record::Attachment(attachment) => {
                self.check_or_repeat_attachment(position, attachment)?
            }
            Record::Touch(touch) => self.check_or_repeat_touch(touch),
            Record::Tombstones(tombstones) => self.check_or_repeat_tombstones(tombstones),
            Record::Remove(PathRemovalRecord { dots, reason }) => {
                self.check_or_repeat_removals(dots, reason)?
            }
            Record::Unpin(dots) => self.check_or_repeat_removals(dots, RemovalReason::Removed)?,
            // A live pin keeps the log, as a repeat would outlive a concurrent `unpin`.
            Record::Pin(pin) => {
                let dot = directory.dot(self.author, position);
                directory.pins(pin.cache).iter().all(|live| live.dot != dot)
            }
            // Notes are not repeated, so live ones keep the log.
            Record::Notes(mut notes) => {
                !directory.retain_live_notes(self.author, position, &mut notes)
            }
            // These describe the author (its membership, and the NARs that it stores or promises to keep), or go
            // with a path's record. They become irrelevant together with their author or their path.
            Record::Member(_)
            | Record::Presence(_)
            | Record::Contact(_)
            | Record::Left(_)
            | Record::Have(_)
            | Record::Release(_)
            | Record::Promise(_)
            | Record::Withdraw(_)
            | Record::Durable(_)
            | Record::PathPart(_) => true,
            // Members publish these again if no other log has them.
            Record::Revoke(_) | Record::Fork(_) | Record::Forget(_) => true,
            // All members have the logs that a checkpoint depends on: `has_ended` has waited for that.
            Record::DependsOn(_) => true,
            // The heir does not repeat these, so they keep the log.
            Record::Cache(_)
            | Record::Grant(_)
            | Record::Rights(_)
            | Record::AdminNote(_)
            | Record::RevokedTokens(_)
            | Record::Sealed(_)
            | Record::Unknown { .. } => false,
        })
    }

    /// Whether the cache still exists and the author was allowed to write it. If not, its records there have no effect,
    /// and the heir must not repeat them. `None` if the cache is unknown. Rights use its original (`genesis`) name.
    fn counts_in(&self, cache: CacheId) -> Option<bool> {
        let directory = self.directory;
        let name = &directory.cache(cache)?.genesis.name;
        let author = directory.nodes.name(self.author);
        Some(directory.live_cache(cache).is_some() && directory.was_ever_writer(author, name))
    }

    /// A path record may go if it is superseded or removed, or if the heir's own record has the same contents, times
    /// that are no earlier, and still credits the author if that was among the first to push it.
    fn check_or_repeat_path(
        &mut self,
        position: RecordPosition,
        path: &PathRecord,
    ) -> Result<bool, LogError> {
        let directory = self.directory;
        let hash = *path.info.path.hash();
        let Some((cache, config)) = directory.live_cache(path.cache) else {
            return Ok(true);
        };
        let row_of = |node| {
            let mut rows = directory.path_rows(cache, hash);
            rows.find(|row| row.author == node).copied()
        };
        let Some(row) = row_of(self.author).filter(|row| row.position == position) else {
            return Ok(true);
        };
        let name = &config.genesis.name;
        if !directory.is_published(&row, name) {
            return Ok(true);
        }
        // If the path has a second NAR, a repeat could change which of them is served.
        let mut rows = directory.path_rows(cache, hash);
        if rows.any(|other| other.tag != row.tag && directory.is_published(other, name)) {
            return Ok(false);
        }
        let author = *directory.nodes.name(self.author).as_bytes();
        let pushers = directory.pushers(self.log, (path.cache, hash), &path.info.nar_hash)?;
        let inherited = directory.first_trusted_record(
            self.log,
            config,
            row_of(self.heir).into_iter().collect(),
            |repeat| {
                repeat.manifest == path.manifest
                    && repeat.pushed_at() >= path.pushed_at()
                    && repeat.used_at >= path.used_at
                    && (repeat.pushers.contains(&author) || !pushers.contains(&author))
            },
        )?;
        let Some((copy, _)) = inherited else {
            self.repeats.paths.insert((path.cache, hash));
            return Ok(false);
        };
        // The bucket keeps data per record, so a durable record stays until its repeat is durable too.
        Ok(directory.is_durable(copy)
            || !directory.is_durable(directory.dot(self.author, position)))
    }

    fn check_or_repeat_attachment(
        &mut self,
        position: RecordPosition,
        attachment: Attachment,
    ) -> Result<bool, LogError> {
        let directory = self.directory;
        if !directory.is_live_attachment(self.author, position, &attachment) {
            return Ok(true);
        }
        // An author has one attachment for each key, so a different one cannot be repeated.
        if let Some(own) = directory.attachment_by(self.heir, &attachment) {
            return Ok(directory.record(self.log, own)? == Some(Record::Attachment(attachment)));
        }
        let repeat = (attachment.cache, Record::Attachment(attachment));
        self.repeats.cache_records.push(repeat);
        Ok(false)
    }

    /// Only the latest read of each path is repeated.
    fn check_or_repeat_touch(&mut self, mut touch: TouchRecord) -> bool {
        self.directory.retain_touches_to_copy(self.heir, &mut touch);
        if touch.paths.is_empty() {
            return true;
        }
        let repeat = (touch.cache, Record::Touch(touch));
        self.repeats.cache_records.push(repeat);
        false
    }

    /// The heir needs a tombstone that is as recent, with the same reason.
    fn check_or_repeat_tombstones(&mut self, mut tombstones: TombstoneRecord) -> bool {
        let TombstoneRecord {
            cache, reason, at, ..
        } = tombstones;
        tombstones.retain(|hash| {
            !self.directory.valid_tombstones(cache, *hash).any(|row| {
                row.by == self.heir && row.reason == reason && row.at >= unix_seconds(at)
            })
        });
        if tombstones.paths.is_empty() {
            return true;
        }
        let repeat = (cache, Record::Tombstones(tombstones));
        self.repeats.cache_records.push(repeat);
        false
    }

    /// A removal of another log's records must be repeated, or they would come back when this log is dropped. That
    /// is needless if the heir has removed them for a reason as strong, or if they are void.
    fn check_or_repeat_removals(
        &mut self,
        dots: Vec<RecordId>,
        reason: RemovalReason,
    ) -> Result<bool, LogError> {
        let directory = self.directory;
        let mut missing = Vec::new();
        for dot in dots {
            let Some(location @ (removed_from, _)) = directory.locate(&dot) else {
                continue;
            };
            let is_inherited = directory
                .all_removals(location)
                .any(|removal| removal.by == self.heir && removal.reason >= reason);
            if is_inherited || removed_from == self.author || directory.is_void(dot.node, dot.seq) {
                continue;
            }
            let has_effect = match directory.open_dot(&dot, self.log)? {
                Some(opened) => {
                    let cache = opened.record.as_ref().and_then(written_cache);
                    cache.and_then(|cache| self.counts_in(cache))
                }
                // Its author has compacted the record away, but a member that is behind still has it.
                None if directory.liveness(self.log, dot)?.is_dead() => Some(true),
                None => None,
            };
            match has_effect {
                Some(true) => missing.push(dot),
                Some(false) => {}
                None => return Ok(false),
            }
        }
        if missing.is_empty() {
            return Ok(true);
        }
        self.repeats
            .removals
            .push(Record::Remove(PathRemovalRecord {
                dots: missing,
                reason,
            }));
        Ok(false)
    }
}

/// The cache that the author of a record must be allowed to write.
fn written_cache(record: &Record) -> Option<CacheId> {
    match record {
        Record::Path(path) => Some(path.cache),
        Record::Attachment(attachment) => Some(attachment.cache),
        Record::Tombstones(tombstones) => Some(tombstones.cache),
        Record::Pin(pin) => Some(pin.cache),
        Record::Notes(notes) => Some(notes.cache),
        _ => None,
    }
}

fn is_same_version(one: &PathRecord, other: &PathRecord) -> bool {
    one.manifest == other.manifest
        && one.info.nar_hash == other.info.nar_hash
        && one.info.references == other.info.references
}

/// How long a log outlasts its certificate, which lasts up to 30 days. This allows for clock skew, and lets the job's
/// unused paths expire first if their cache keeps them for 30 days, so that they need no repeats.
const LOG_GRACE_PERIOD: Duration = Duration::from_hours(2 * 24);
