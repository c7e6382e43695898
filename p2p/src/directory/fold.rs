//! Applies the members' logs to the directory.
//!
//! Each log's contribution depends only on that log, and the directory only on the contributions. A log can thus be
//! removed and refolded at any time, which is how checkpoints, forks and revocation work.
//!
//! A `u32` named `author`, `by` or `number` is a node's interned id.

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_store::StorePathHash;

use crate::directory::author::{AuthorLog, DerivedState, EncryptedForCacheId, SegmentFoldAction};
use crate::directory::changes::{DirectoryChange, FoldResult};
use crate::directory::position::RecordPosition;
use crate::directory::{
    Directory, PathRow, RecordUnsealer, RemovalRow, SegmentRejection, StoredInBucketRow, reversed,
};
use crate::ids::{CacheId, NodeId, RecordId};
use crate::log::{LogError, LogStore};
use crate::membership::certificate::Certificate;
use crate::membership::revocation::{Revocation, RevocationSubject};
use crate::membership::time::UnixTime;
use crate::record::{
    KeyGrant, NarTag, PathRecord, Pin, RawRecord, Record, RemovalReason, SealedRecord,
};
use crate::segment::{ForkProof, Segment};
use crate::signed::Signed;

mod forget; // Drops the logs of ended CI jobs.
mod pending; // Applies checkpoints that have waited for other logs, and ends each change with `finish_fold`.

impl Directory {
    /// Stores `segment`, whose signature was verified, in `log` and folds it.
    ///
    /// **Errors**: after [`SegmentRejection::Log`] the directory may be stale and must be reloaded.
    pub fn add_segment<L: LogStore>(
        &mut self,
        segment: &Segment,
        log: &mut L,
    ) -> Result<FoldResult, SegmentRejection> {
        self.check(segment, log)?;
        self.add_checked_segment(segment, log)
    }

    /// Like `add_segment`, for a segment that has just passed [`Directory::check`].
    pub(crate) fn add_checked_segment<L: LogStore>(
        &mut self,
        segment: &Segment,
        log: &mut L,
    ) -> Result<FoldResult, SegmentRejection> {
        self.store_segment(segment, log)?;
        let Some(number) = self.nodes.intern(segment.head().node) else {
            return Err(SegmentRejection::TooManyAuthors);
        };
        self.advance(number, segment, log)?;
        Ok(self.finish_fold(log)?)
    }

    /// Adds a locally detected fork proof. It must still be published in a log: see [`Self::uncarried_records`].
    pub fn add_fork_proof(
        &mut self,
        proof: ForkProof,
        log: &mut dyn LogStore,
    ) -> Result<FoldResult, LogError> {
        self.fold_fork(proof, None);
        self.finish_fold(log)
    }

    /// Returns the fork proofs, revocations and lists of ended CI jobs that must be published because no log carries
    /// them: they were detected locally, or their only log no longer counts.
    pub fn uncarried_records(&self) -> Vec<Record> {
        let forks = self.forks.uncarried().cloned().map(Record::Fork);
        let revocations = self.revocations.uncarried().cloned().map(Record::Revoke);
        let jobs = self.forgotten.uncarried().cloned().map(Record::Forget);
        let uncarried = forks.chain(revocations).chain(jobs);
        uncarried.take(UNCARRIED_MAX).collect()
    }

    /// Copies from `old`, which this directory replaces, the uncarried statements. No log could restore them.
    pub(super) fn inherit(&mut self, old: &Self, log: &mut dyn LogStore) -> Result<(), LogError> {
        for proof in old.forks.uncarried() {
            self.fold_fork(proof.clone(), None);
        }
        for signed in old.forgotten.uncarried() {
            self.forgotten.insert(signed.clone(), None);
        }
        for signed in old.revocations.uncarried() {
            self.add_revocation(signed.clone(), None);
        }
        self.finish_fold(log).map(drop)
    }

    /// Switches to new keys, and refolds the logs with records that could not be decrypted before.
    ///
    /// **Errors**: the log cannot be read; the directory must not be used then.
    pub fn set_unsealer<L: LogStore>(
        &mut self,
        unseal: Arc<dyn RecordUnsealer>,
        log: &mut L,
    ) -> Result<Vec<DirectoryChange>, LogError> {
        self.unseal = unseal;
        let authors = self.authors.iter();
        let undecrypted = authors.filter(|(_, author)| author.derived.has_undecrypted);
        for number in undecrypted.map(|(number, _)| *number).collect::<Vec<_>>() {
            self.clear_authors(&BTreeSet::from([number]));
            self.authors.remove(&number);
            self.resume(self.nodes.name(number), log)?;
        }
        Ok(self.finish_fold(log)?.changes)
    }

    /// Folds all of `log` into an empty directory.
    pub(super) fn reload(&mut self, log: &mut dyn LogStore) -> Result<(), LogError> {
        let mut waiting = self.replay_all(log)?;
        // An unfolded segment may say that a CI job's log is dropped. The logs that waited for it can then be folded.
        if self.preview_stored_forgets(log)? {
            waiting = self.replay_all(log)?;
        }
        waiting.retain(|node| !self.is_forgotten(*node));
        for node in waiting {
            // The segments left over will never count if the log has forked or is cut. Others are retried later.
            if self.forks.contains(&node)
                || (self.cut(node).is_some() && !self.has_pending_checkpoint(node))
            {
                log.forget_after(node, self.next_missing_seq(node) - 1)?;
            } else {
                self.unfolded.insert(node);
            }
        }
        self.finish_fold(log).map(drop)
    }

    /// Folds all logs as far as they go, and returns the nodes of those that have segments left.
    fn replay_all(&mut self, log: &dyn LogStore) -> Result<Vec<NodeId>, LogError> {
        let mut waiting = log.nodes();
        // A log may have to wait for another's certificates or records, so this repeats until no log advances.
        while !waiting.is_empty() {
            let before: u64 = waiting.iter().map(|node| self.seq(*node)).sum();
            for node in &waiting {
                self.replay(*node, log)?;
            }
            self.apply_pending(log)?;
            let after: u64 = waiting.iter().map(|node| self.seq(*node)).sum();
            waiting.retain(|node| self.next_missing_seq(*node) <= log.last_seq(*node));
            if after == before {
                break;
            }
        }
        Ok(waiting)
    }

    /// Replays the log of `node`, and marks it for another attempt if segments are left.
    fn resume(&mut self, node: NodeId, log: &dyn LogStore) -> Result<(), LogError> {
        self.replay(node, log)?;
        if self.next_missing_seq(node) <= log.last_seq(node) {
            self.unfolded.insert(node);
        }
        Ok(())
    }

    /// Folds the stored, unfolded segments of `node` until one is refused, or would replace a pending checkpoint. That
    /// checkpoint is kept, because it may have been in force before a restart and only wait for the other logs' replay.
    fn replay(&mut self, node: NodeId, log: &dyn LogStore) -> Result<(), LogError> {
        self.replay_replacing(node, log, 0)
    }

    /// Like `replay`, but later checkpoints may replace up to `replacements_left` pending ones.
    fn replay_replacing(
        &mut self,
        node: NodeId,
        log: &dyn LogStore,
        mut replacements_left: u32,
    ) -> Result<(), LogError> {
        // Skip gaps instead of iterating over them: the author controls their size.
        let mut next = Some(self.next_missing_seq(node));
        while let Some(seq) = next.and_then(|from| log.first_seq_from(node, from)) {
            next = seq.checked_add(1);
            let Some(bytes) = log.read(node, seq)? else {
                continue;
            };
            let Ok(segment) = Segment::decode(bytes) else {
                return Ok(());
            };
            if segment.head().kind.begins_checkpoint() && self.has_pending_checkpoint(node) {
                if replacements_left == 0 {
                    return Ok(());
                }
                replacements_left -= 1;
            }
            match self.check(&segment, log) {
                Ok(()) => {}
                Err(SegmentRejection::Log(error)) => return Err(error),
                Err(_) => return Ok(()),
            }
            let Some(number) = self.nodes.intern(node) else {
                return Ok(());
            };
            self.advance(number, &segment, log)?;
        }
        Ok(())
    }

    /// Appends `segment` to its log. If it is stored already but could not be folded, it replaces a differing copy.
    fn store_segment(&self, segment: &Segment, log: &mut dyn LogStore) -> Result<(), LogError> {
        let node = segment.head().node;
        let seq = segment.head().seq;
        let head = self.seq(node);
        let last = log.last_seq(node);
        if last >= seq && self.unfolded.contains(&node) {
            return match log.read(node, seq)? {
                Some(bytes) if bytes == *segment.bytes() => Ok(()),
                Some(_) | None => log.repair(node, seq, segment.bytes().clone()),
            };
        }
        // Segments stored after `head`, the last folded one, are from a checkpoint that is not in force. They are
        // dropped if `segment` cannot continue them: it begins a new checkpoint, or its number is among theirs, or the
        // directory is no longer receiving that checkpoint (`is_ahead` is false), as when it was void.
        let is_ahead = self.next_missing_seq(node) > head + 1;
        if last > head && (segment.head().kind.begins_checkpoint() || last >= seq || !is_ahead) {
            log.forget_after(node, head)?;
        }
        log.append(node, seq, segment.bytes().clone())
    }

    /// Moves the log of the author `number` on by one checked segment, and folds whatever then takes effect.
    fn advance(
        &mut self,
        number: u32,
        segment: &Segment,
        log: &dyn LogStore,
    ) -> Result<(), LogError> {
        let new_log = || AuthorLog::new(segment.head().node, &self.cluster);
        let author = self.authors.entry(number).or_insert_with(new_log);
        match author.advance(segment) {
            SegmentFoldAction::Append => self.fold_segment(number, segment, log),
            SegmentFoldAction::CheckpointComplete if self.may_apply_checkpoint(number, &[]) => {
                self.apply_checkpoints(&[number], log)?
            }
            // A blocked checkpoint is handled together with the other pending ones.
            SegmentFoldAction::CheckpointComplete => _ = self.pending_checkpoints.insert(number),
            SegmentFoldAction::Skip => {}
        }
        Ok(())
    }

    /// Folds each record of a segment by the author `by`. Those that cannot be folded are only counted.
    fn fold_segment(&mut self, by: u32, segment: &Segment, log: &dyn LogStore) {
        for entry in segment.entries() {
            let Some(position) = RecordPosition::of(&entry.dot(segment.head().node)) else {
                continue;
            };
            let opened = self.decode_record(by, &entry.record);
            let is_admitted = self.track_sealed_cache(by, &opened).is_some();
            if let (Some(Record::Path(_)), Some(derived)) = (&opened.record, self.derived(by)) {
                derived.path_records += 1;
                derived.path_bytes += entry.record.body.len() as u64;
            }
            match opened.record.filter(|_| is_admitted) {
                Some(Record::Remove(del)) => self.fold_removals(by, del.reason, &del.dots, log),
                Some(Record::Unpin(dots)) => {
                    self.fold_removals(by, RemovalReason::Removed, &dots, log)
                }
                other => {
                    let folded =
                        other.and_then(|other| self.fold(by, position, opened.seal, other));
                    self.ignored_records += u64::from(folded.is_none());
                }
            }
        }
    }

    /// Records that `author` has a sealed record for its cache. `None` if `author` has too many caches.
    fn track_sealed_cache(&mut self, author: u32, opened: &OpenedRecord) -> Option<()> {
        let Some(cache) = opened.seal else {
            return Some(());
        };
        let derived = self.derived(author)?;
        derived.has_undecrypted |= opened.is_undecrypted;
        if derived.sealed_caches.len() < CACHES_PER_AUTHOR_MAX {
            derived.sealed_caches.insert(cache);
        }
        derived.sealed_caches.contains(&cache).then_some(())
    }

    /// Decrypts a sealed record of `author`, if this node has the key.
    pub(crate) fn unseal_record(&self, author: NodeId, sealed: &SealedRecord) -> Option<Record> {
        Record::decode(&self.unseal.unseal(author, sealed)?).ok()
    }

    /// Decodes a record of `author`, decrypting it if possible.
    pub(super) fn decode_record(&self, author: u32, raw: &RawRecord<'_>) -> OpenedRecord {
        let mut opened = OpenedRecord::default();
        match raw.decode() {
            Record::Unknown { .. } => {}
            Record::Sealed(sealed) => {
                let plain = self.unseal.unseal(self.nodes.name(author), &sealed);
                opened.seal = Some(sealed.cache);
                opened.is_undecrypted = plain.is_none();
                let record = plain.and_then(|plain| Record::decode(&plain).ok());
                opened.record = record.filter(|record| is_valid_when_sealed(record, sealed.cache));
            }
            record => opened.record = Some(record),
        }
        opened
    }

    /// Folds a record other than a removal. `None` if it is invalid or over a limit.
    fn fold(
        &mut self,
        author: u32,
        position: RecordPosition,
        seal: EncryptedForCacheId,
        record: Record,
    ) -> Option<()> {
        match record {
            Record::Path(path) => self.fold_path(author, position, &path)?,
            Record::PathPart(part) => self.derived(author)?.parts.add(position, &part)?,
            Record::Have(tags) => self.fold_holders(author, seal, tags, true),
            Record::Release(tags) => self.fold_holders(author, seal, tags, false),
            Record::Promise(promises) => self.fold_promises(author, &promises, true)?,
            Record::Withdraw(promises) => self.fold_promises(author, &promises, false)?,
            Record::Contact(contact) => {
                self.derived(author)?.contact = Some(Box::new(contact));
                self.changes
                    .add(DirectoryChange::Member(self.nodes.name(author)));
            }
            Record::Presence(presence) => self.fold_presence(author, presence)?,
            Record::Tombstones(tombstones) => self.fold_tombstones(author, &tombstones)?,
            Record::Notes(notes) => self.fold_notes(author, position, notes)?,
            Record::Attachment(attachment) => {
                self.fold_attachment(author, position, &attachment)?
            }
            Record::Member(signed) => self.fold_member(author, signed)?,
            Record::Left(left) => self.set_left(author, Some(left.at))?,
            Record::Durable(dots) => self.fold_durable(author, &dots),
            Record::Touch(touch) => self.fold_touch(author, seal, &touch)?,
            Record::RevokedTokens(tokens) => self.fold_revoked_tokens(author, &tokens)?,
            Record::Revoke(signed) => {
                signed.check(&self.genesis).ok()?;
                self.add_revocation(signed, Some(author));
            }
            Record::Rights(signed) => {
                let node = signed.check(&self.genesis)?.node;
                self.charge_quota(author, None)?;
                self.rights.insert(node, signed.rank(), signed, author);
                self.changes.add(DirectoryChange::Member(node));
            }
            Record::AdminNote(signed) => {
                let subject = signed.check(&self.genesis)?.fact.subject();
                self.admin_notes
                    .insert(subject, signed.rank(), signed, author);
                self.report_note(subject);
            }
            Record::Cache(signed) => {
                let config = signed.verify_owner().ok()?;
                self.charge_quota(author, seal)?;
                let cache = config.genesis.cache_id();
                // Of several statements about one subject, the highest rank wins. The hash breaks ties.
                let rank = (config.version, hash(&signed.encode()));
                self.caches.insert(cache, rank, signed, author);
                self.changes.add(DirectoryChange::Cache(cache));
            }
            Record::Grant(signed) => self.fold_grant(author, position, signed)?,
            Record::Forget(signed) => {
                signed.check(&self.genesis)?;
                self.forgotten.insert(signed, Some((author, position)));
            }
            Record::Pin(pin) => {
                self.charge_quota(author, seal)?;
                self.changes.add(pin_change(&pin));
                let named = self.pin_names.entry((pin.cache, pin.name.clone()));
                named.or_default().insert((author, position));
                self.pins.insert((author, position), pin);
            }
            Record::Fork(proof) => {
                if self.charge_quota(author, None).is_some() {
                    self.fold_fork(proof, Some(author));
                }
            }
            Record::DependsOn(_) => {}
            Record::Remove(_) | Record::Unpin(_) | Record::Sealed(_) | Record::Unknown { .. } => {
                return None;
            }
        }
        Some(())
    }

    /// Indexes a grant. The highest epoch wins.
    fn fold_grant(
        &mut self,
        author: u32,
        position: RecordPosition,
        signed: Signed<KeyGrant>,
    ) -> Option<()> {
        self.derived(author)?.grants.take(None, GRANTS_MAX)?;
        let grant = signed.value();
        if !self.is_forgotten(grant.node) {
            let dot = self.dot(author, position);
            let subject = (grant.cache, grant.node, grant.right);
            let rank = (u64::from(grant.epoch), hash(&signed.encode()));
            self.changes.add(DirectoryChange::Grant(grant.cache));
            self.grants.insert(subject, rank, (signed, dot), author);
        }
        Some(())
    }

    /// Indexes a path record, in place of its author's earlier record for that path.
    fn fold_path(
        &mut self,
        author: u32,
        position: RecordPosition,
        path: &PathRecord,
    ) -> Option<()> {
        let cache = self.intern_cache(author, path.cache)?;
        let hash = *path.info.path.hash();
        let row = PathRow {
            cache,
            // With its bytes reversed, the row sorts as a `StorePathHash` does.
            hash: reversed(hash.as_bytes()),
            author,
            position,
            tag: NarTag::of(&path.info.nar_hash),
        };
        let older = self
            .path_rows(cache, hash)
            .find(|row| row.author == author)
            .copied();
        let derived = self.derived(author)?;
        derived.referrers.add((cache, position), &path.info);
        let replaced = older.map(|older| older.position);
        derived.parts.add_path(position, path, replaced);
        if let Some(older) = older {
            self.paths.remove(&older);
            self.unlink_nar(&older);
        }
        self.by_nar.insert(row.nar_row());
        self.paths.insert(row);
        // `renews` names earlier pushes that this record only repeats. If all are removed, the node must remove it too.
        // `add_always` lists that event even when many changes are merged into one "everything has changed" event.
        let is_removed = |dot: &RecordId| {
            let location = self.locate(dot);
            location.is_some_and(|location| self.all_removals(location).next().is_some())
        };
        if !path.renews.is_empty() && path.renews.iter().all(is_removed) {
            self.changes.add_always(path_change(path));
        }
        self.changes.add(path_change(path));
        Some(())
    }

    /// All authors' rows of one path.
    pub(super) fn path_rows(
        &self,
        cache: u16,
        hash: StorePathHash,
    ) -> impl Iterator<Item = &PathRow> {
        let path = (cache, reversed(hash.as_bytes()));
        self.paths.with_prefix(path, |row| (row.cache, row.hash))
    }

    /// Removes a path's entry from `by_nar`, unless another path row shares the entry.
    fn unlink_nar(&mut self, removed: &PathRow) {
        let link = removed.nar_row();
        if self.rows_linked_by(link).next().is_none() {
            self.by_nar.remove(&link);
        }
    }

    /// The path rows that an entry of `by_nar` stands for. The entry has only the first bytes of their hash.
    pub(super) fn rows_linked_by(&self, link: super::NarRow) -> impl Iterator<Item = &PathRow> {
        let prefix = |row: &PathRow| (row.cache, row.nar_row().hash_prefix);
        self.paths
            .with_prefix((link.cache, link.hash_prefix), prefix)
            .filter(move |row| row.tag == link.tag)
    }

    /// Notes that `author` now stores these NARs, or no longer does. Those of private caches are indexed separately.
    fn fold_holders(
        &mut self,
        author: u32,
        seal: EncryptedForCacheId,
        tags: Vec<NarTag>,
        is_stored: bool,
    ) {
        let holders = match seal {
            None => &mut self.holders,
            Some(cache) => self.sealed_holders.entry(cache).or_default(),
        };
        for tag in tags {
            if holders.set(tag, author, is_stored) {
                self.changes.add(DirectoryChange::Holders(tag));
            }
        }
    }

    /// Marks the records `dots` as removed by `by`, and reads each from its log to report which path or pin changed.
    fn fold_removals(
        &mut self,
        by: u32,
        reason: RemovalReason,
        dots: &[RecordId],
        log: &dyn LogStore,
    ) {
        for dot in dots {
            if self.is_forgotten(dot.node) {
                continue;
            }
            let location = match RecordPosition::of(dot) {
                Some(position) if !self.is_void(dot.node, dot.seq) => {
                    self.nodes.intern(dot.node).map(|author| (author, position))
                }
                _ => None,
            };
            let Some((author, position)) = location else {
                self.ignored_records += 1;
                continue;
            };
            self.removals.insert(RemovalRow {
                author,
                position,
                by,
                reason,
            });
            if self.changes.is_everything {
                continue;
            }
            let Ok(opened) = self.open_dot(dot, log) else {
                self.changes.mark_everything();
                continue;
            };
            match opened.and_then(|opened| opened.record) {
                Some(Record::Path(path)) => self.changes.add(path_change(&path)),
                Some(Record::Pin(pin)) => self.changes.add(pin_change(&pin)),
                Some(_) | None => {}
            }
        }
    }

    /// Notes that `by` declared the data of `dots` to be in the bucket. Queries check that `by` may declare this.
    fn fold_durable(&mut self, by: u32, dots: &[RecordId]) {
        for dot in dots {
            if self.is_forgotten(dot.node) {
                continue;
            }
            match (RecordPosition::of(dot), self.nodes.intern(dot.node)) {
                (Some(position), Some(author)) => {
                    _ = self.durable.insert(StoredInBucketRow {
                        author,
                        position,
                        by,
                    })
                }
                _ => self.ignored_records += 1,
            }
        }
        self.changes
            .add(DirectoryChange::Durable(self.nodes.name(by)));
    }

    /// Indexes the author's own certificate, the newest first. Publishing one also undoes an earlier `Left` record.
    fn fold_member(&mut self, author: u32, signed: Signed<Certificate>) -> Option<()> {
        let node = self.nodes.name(author);
        if !self.is_valid_certificate(node, &signed) {
            return None;
        }
        self.set_left(author, None)?;
        self.charge_quota(author, None)?;
        let rank = (signed.value().issued_at.0, hash(&signed.encode()));
        self.members.insert(node, rank, signed, author);
        self.changes.add(DirectoryChange::Member(node));
        Some(())
    }

    /// Records when `author` left the cluster, or that it has not.
    fn set_left(&mut self, author: u32, left: Option<UnixTime>) -> Option<()> {
        let node = self.nodes.name(author);
        match left {
            Some(_) => self.staying.remove(&node),
            None => self.staying.insert(node),
        };
        if std::mem::replace(&mut self.derived(author)?.left_at, left) != left {
            self.changes.add(DirectoryChange::Member(node));
        }
        Some(())
    }

    /// Adds a verified revocation. `has_new_cut` makes `finish_fold` truncate the revoked log afterwards.
    fn add_revocation(&mut self, signed: Signed<Revocation>, carrier: Option<u32>) {
        let subject = signed.value().subject;
        let key = (subject, hash(&signed.encode()));
        if self.revocations.insert(key, signed, carrier) {
            self.has_new_cut = true;
            match subject {
                RevocationSubject::Node(node) => self.changes.add(DirectoryChange::Member(node)),
                // Any node that joined with this ticket may have lost its rights.
                RevocationSubject::Invite(_) => self.changes.mark_everything(),
                RevocationSubject::Cache(cache) => self.changes.add(DirectoryChange::Cache(cache)),
            }
        }
    }

    fn fold_fork(&mut self, proof: ForkProof, carrier: Option<u32>) {
        let has_capacity = self.forks.len() < FORKS_MAX;
        match has_capacity.then(|| proof.culprit(&self.cluster)).flatten() {
            Some(culprit) => self.has_new_cut |= self.forks.insert(culprit, proof, carrier),
            None => self.ignored_records += 1,
        }
    }

    pub(super) fn derived(&mut self, author: u32) -> Option<&mut DerivedState> {
        Some(&mut self.authors.get_mut(&author)?.derived)
    }

    /// Counts an in-memory record against its author's quota. `None` if the quota is used up.
    fn charge_quota(&mut self, author: u32, seal: EncryptedForCacheId) -> Option<()> {
        self.derived(author)?.statements.take(seal, STATEMENTS_MAX)
    }

    /// The number of `cache`, or `None` if `author` has named too many caches. The limit keeps numbers free for others.
    pub(super) fn intern_cache(&mut self, author: u32, cache: CacheId) -> Option<u16> {
        let author = &mut self.authors.get_mut(&author)?.derived;
        // Sealed caches were counted separately, since not every node can read their records.
        if author.sealed_caches.contains(&cache) {
            return self.cache_numbers.intern(cache);
        }
        let known = self.cache_numbers.number(&cache);
        let of_author = &mut author.caches;
        if known.is_some_and(|number| of_author.contains(&number)) {
            return known;
        }
        if of_author.len() >= CACHES_PER_AUTHOR_MAX {
            return None;
        }
        let number = self.cache_numbers.intern(cache)?;
        of_author.insert(number);
        Some(number)
    }

    /// Removes from every index what the logs of `authors` have contributed, and reports the changes.
    fn clear_authors(&mut self, authors: &BTreeSet<u32>) {
        let mut removed = Vec::new();
        self.paths.retain(|row| {
            if authors.contains(&row.author) {
                removed.push(*row);
            }
            !authors.contains(&row.author)
        });
        for row in removed {
            self.unlink_nar(&row);
            self.changes.add(DirectoryChange::Path {
                cache: self.cache_numbers.name(row.cache),
                hash: row.store_path_hash(),
            });
        }
        let sealed = self.sealed_holders.values_mut();
        for holders in std::iter::once(&mut self.holders).chain(sealed) {
            let released = holders.remove_nodes(authors).into_iter();
            released.for_each(|tag| self.changes.add(DirectoryChange::Holders(tag)));
        }
        self.sealed_holders.retain(|_, holders| holders.len() > 0);
        for (cache, promises) in &mut self.promises {
            if !promises.remove_nodes(authors).is_empty() {
                self.changes.add(DirectoryChange::PromiseWithdrawn(*cache));
            }
        }
        let stays = |author: u32| !authors.contains(&author);
        self.tombstones.retain(|row| stays(row.by));
        self.quarantined_versions.retain(|row, _| stays(row.by));
        self.ended_keys.retain(|(_, by), _| stays(*by));
        self.notes.retain(|row| stays(row.author));
        self.attachments.retain(|row| stays(row.author));
        self.attached_keys.retain(|(.., by)| stays(*by));
        self.durable.retain(|row| stays(row.by));
        self.touches.retain(|row| stays(row.author));
        self.revoked_tokens.retain(|(_, by), _| stays(*by));
        let before = self.removals.len();
        self.removals.retain(|row| stays(row.by));
        if self.removals.len() < before {
            // Paths may have come back, but a removal's row does not say which path it names.
            self.changes.mark_everything();
        }
        let rights = self.rights.remove_carriers(authors);
        for node in [self.members.remove_carriers(authors), rights].concat() {
            self.changes.add(DirectoryChange::Member(node));
        }
        for subject in self.admin_notes.remove_carriers(authors) {
            self.report_note(subject);
        }
        for cache in self.caches.remove_carriers(authors) {
            self.changes.add(DirectoryChange::Cache(cache));
        }
        for (cache, _, _) in self.grants.remove_carriers(authors) {
            self.changes.add(DirectoryChange::Grant(cache));
        }
        self.pins.retain(|(by, _), pin| {
            if authors.contains(by) {
                self.changes.add(pin_change(pin));
            }
            !authors.contains(by)
        });
        self.pin_names.retain(|_, keys| {
            keys.retain(|(by, _)| !authors.contains(by));
            !keys.is_empty()
        });
        self.forks.remove_carriers(authors);
        self.revocations.remove_carriers(authors);
        self.forgotten.remove_carriers(authors);
        for &author in authors {
            self.staying.remove(&self.nodes.name(author));
            if let Some(derived) = self.derived(author) {
                *derived = DerivedState::default();
            }
        }
    }

    /// Removes forked logs and truncates revoked logs.
    ///
    /// Removing a log cannot restore another, since proofs and revocations are never forgotten.
    fn drop_void_logs(&mut self, log: &mut dyn LogStore) -> Result<(), LogError> {
        self.drop_forgotten(log)?;
        while std::mem::take(&mut self.has_new_cut) {
            self.drop_void_removals();
            while let Some(number) = self.first_void_log() {
                let node = self.nodes.name(number);
                self.changes.add(DirectoryChange::Member(node));
                self.clear_authors(&BTreeSet::from([number]));
                self.authors.remove(&number);
                if !self.forks.contains(&node) {
                    log.forget_after(node, self.cut(node).unwrap_or(u64::MAX))?;
                    self.resume(node, log)?;
                    self.drop_forgotten(log)?;
                }
            }
        }
        Ok(())
    }

    /// The first author with a segment that no longer counts.
    fn first_void_log(&self) -> Option<u32> {
        self.authors.iter().find_map(|(number, author)| {
            let last = author.received();
            self.is_void(last.node, last.seq).then_some(*number)
        })
    }

    /// Drops the removals that name void records. A node that saw the cut first ignores them, and all must agree.
    fn drop_void_removals(&mut self) {
        let authors: BTreeSet<u32> = self.removals.iter().map(|removal| removal.author).collect();
        for author in authors {
            let node = self.nodes.name(author);
            if let Some(cut) = self.forks.contains(&node).then_some(0).or(self.cut(node)) {
                let counts = |removal: &RemovalRow| {
                    removal.author != author || u64::from(removal.position.seq) <= cut
                };
                self.removals.retain(counts);
            }
        }
    }
}

#[derive(Default)]
pub(super) struct OpenedRecord {
    /// `None` if it is of a newer version, damaged, undecrypted, or not valid inside its seal.
    pub(super) record: Option<Record>,
    pub(super) seal: EncryptedForCacheId,
    /// Whether the key of the seal is missing.
    is_undecrypted: bool,
}

fn pin_change(pin: &Pin) -> DirectoryChange {
    DirectoryChange::Pin {
        cache: pin.cache,
        name: pin.name.clone(),
    }
}

fn path_change(path: &PathRecord) -> DirectoryChange {
    let cache = path.cache;
    let hash = *path.info.path.hash();
    DirectoryChange::Path { cache, hash }
}

/// A sealed record must concern its own cache and must not be of a kind that all nodes need to read.
fn is_valid_when_sealed(inside: &Record, cache: CacheId) -> bool {
    match inside {
        Record::Cache(signed) => {
            let config = signed.value();
            config.genesis.cache_id() == cache && !config.public
        }
        Record::Path(path) => path.cache == cache,
        Record::Pin(pin) => pin.cache == cache,
        Record::Touch(touch) => touch.cache == cache,
        Record::Tombstones(tombstones) => tombstones.cache == cache,
        Record::Notes(notes) => notes.cache == cache,
        Record::Attachment(attachment) => attachment.cache == cache,
        Record::Promise(promises) | Record::Withdraw(promises) => promises.cache == cache,
        Record::Have(_) | Record::Release(_) | Record::PathPart(_) => true,
        Record::Member(_)
        | Record::Revoke(_)
        | Record::Grant(_)
        | Record::Unpin(_)
        | Record::Remove(_)
        | Record::Sealed(_)
        | Record::Fork(_)
        | Record::DependsOn(_)
        | Record::Left(_)
        | Record::Durable(_)
        | Record::RevokedTokens(_)
        | Record::Rights(_)
        | Record::AdminNote(_)
        | Record::Contact(_)
        | Record::Presence(_)
        | Record::Forget(_)
        | Record::Unknown { .. } => false,
    }
}

fn hash(bytes: &[u8]) -> [u8; 32] {
    *blake3::hash(bytes).as_bytes()
}

/// The most certificates, configurations, pins and proofs per author. All nodes ignore the same excess records.
const STATEMENTS_MAX: u32 = 4096;
/// Maximum key grants per author. Every CI job gets one or two for each cache.
const GRANTS_MAX: u32 = 1 << 20;

const CACHES_PER_AUTHOR_MAX: usize = 1024;

/// Most nodes that are excluded for a fork.
const FORKS_MAX: usize = 1 << 16;

const UNCARRIED_MAX: usize = 256;
