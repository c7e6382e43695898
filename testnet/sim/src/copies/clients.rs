//! The clients in the copy simulation, which push, read and remove paths.

use attic_p2p::directory::PathStatus;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{
    NarTag, OriginalPush, PathRecord, PathRemovalRecord, Record, RemovalMarks, RemovalReason,
    TombstoneRecord,
};
use attic_store::NarHash;
use attic_store::pusher::PathPushRecord;

use crate::copies::member::{IN_MEMORY, SimulatedMember, StoredPathRow};
use crate::copies::path::{SimulatedPath, SimulatedVersion};
use crate::copies::{CopySimulation, InvariantResult, LEN, Mutant};

#[derive(Clone, Copy, PartialEq, Eq)]
enum PushOrigin {
    Fresh,
    OfJob,
    Earlier(NarHash),
}

impl CopySimulation {
    /// Pushes the first paths of a cache, each of which refers to those before it.
    pub(super) fn push_closure(&mut self, at: usize, root: SimulatedPath) -> Vec<SimulatedPath> {
        let mut closure = self.paths.clone();
        closure.retain(|path| path.cache == root.cache && path.number <= root.number);
        for path in &closure {
            self.push(at, *path);
        }
        closure
    }

    /// Builds a path, and pushes it.
    pub(super) fn push(&mut self, at: usize, path: SimulatedPath) {
        if let Some(nar) = self.publish(at, path, PushOrigin::Fresh) {
            self.members[at].nix_store.insert(path, (nar, self.now));
        }
    }

    /// The queue pushes an earlier build of the machine, since a new one refers to it.
    pub(super) fn push_dependency(&mut self, at: usize, path: SimulatedPath) -> InvariantResult {
        let member = &self.members[at];
        let Some(&(nar, built_at)) = member.nix_store.get(&path) else {
            return Ok(());
        };
        let build = SimulatedVersion {
            path,
            nar: NarTag::of(&nar),
        };
        if member.is_announced(build) {
            return Ok(());
        }
        let directory = member.directory();
        let mut quarantine = directory.quarantine_of_version(path.cache, path.hash, build.nar);
        if self.has_mutant(Mutant::RebuildLiftsAll) && !member.announced(path).is_empty() {
            quarantine = None;
        }
        if quarantine.is_none_or(|at| at < built_at) {
            self.check_unattended(at, build, built_at)?;
            self.publish(at, path, PushOrigin::Earlier(nar));
        }
        Ok(())
    }

    /// A member signs and announces the push of a CI job.
    pub(super) fn sign_for_job(&mut self, at: usize, path: SimulatedPath) {
        if !self.members[at].own_paths.contains(&path) {
            self.publish(at, path, PushOrigin::OfJob);
            self.members[at].own_paths.remove(&path);
            self.members[at].signed_paths.insert(path);
        }
    }

    /// Returns the NAR, if the push was taken.
    fn publish(&mut self, at: usize, path: SimulatedPath, contents: PushOrigin) -> Option<NarHash> {
        let member = &self.members[at];
        if !member.may_write()
            || member.paths_to_hand_over.is_some()
            || !self.evict_until_fits(at, path)
        {
            return None;
        }
        let mut record = self.record_of_push(at, path, contents);
        if contents == PushOrigin::OfJob {
            record.pushers.add_latest(PathPushRecord::default());
        }
        let nar = record.info.nar_hash;
        let build = path.version(&record);
        self.log_step(format!("{at} pushes {build}"));
        let member = &mut self.members[at];
        if member
            .directory()
            .quarantined_at(path.cache, path.hash)
            .is_some()
        {
            member.logs.sync();
        }
        if let Some(handover) = member.handovers.get_mut(&path) {
            handover.cancel();
        }
        let replaced = member.stored_version(path).filter(|other| *other != build);
        member.rows.insert(path, StoredPathRow::of(record.clone()));
        member.announce(path, record);
        self.history.record_push(build, member);
        if let Some(replaced) = replaced {
            member.release(replaced);
        }
        Some(nar)
    }

    fn record_of_push(
        &mut self,
        at: usize,
        path: SimulatedPath,
        contents: PushOrigin,
    ) -> PathRecord {
        let mut record = self.credentials.path(path.number, LEN);
        record.cache = path.cache;
        record.used_at = self.now;
        if let PushOrigin::Earlier(nar) = contents {
            record.info.nar_hash = nar;
        } else if self.has_references {
            let references = self.references(path).into_iter();
            record.info.references = references.map(|path| self.store_path(path)).collect();
        } else if self.random.chance(0.3) {
            // The build is not reproducible.
            record.info.nar_hash = NarHash::of(record.info.nar_hash.as_bytes());
        }
        let member = &self.members[at];
        let directory = member.directory();
        record.origin = OriginalPush::Push(directory.push_time(path.cache, path.hash, self.now));
        record.seen_quarantine = Some(if self.has_mutant(Mutant::PushLiftsUnseen) {
            self.now
        } else {
            directory.seen_quarantine(path.cache, path.hash)
        });
        self.keys.sign(member.config(path), &mut record);
        record
    }

    pub(super) fn remove(&mut self, at: usize, path: SimulatedPath, reason: RemovalReason) {
        self.remove_marked(at, path, reason, RemovalMarks::default());
    }

    pub(super) fn remove_marked(
        &mut self,
        at: usize,
        path: SimulatedPath,
        reason: RemovalReason,
        marks: RemovalMarks,
    ) {
        if !self.members[at].may_write() || self.members[at].find(path).is_none() {
            return;
        }
        self.log_step(format!("{at} removes {path}: {reason:?}, {marks:?}"));
        let leaves_tombstone = !self.has_mutant(Mutant::NoTombstones);
        let member = &mut self.members[at];
        let due =
            member
                .directory()
                .removal_targets(&member.logs.log, (path.cache, path.hash), self.now);
        let (dots, time) = due.expect(IN_MEMORY);
        let mut records = Vec::new();
        if leaves_tombstone {
            records.push(Record::Tombstones(TombstoneRecord {
                versions: Vec::new(),
                cache: path.cache,
                reason,
                at: time,
                paths: vec![path.hash],
                marks,
            }));
        }
        records.push(Record::Remove(PathRemovalRecord {
            dots: dots.into_iter().collect(),
            reason,
        }));
        member.append(records);
        self.history.record_removal(path, reason, member);
        self.history.record_marks(path, marks, member);
    }

    /// A client reads a path that `at` lacks. If the directory lacks it too, `peer` is asked.
    pub(super) fn read(&mut self, at: usize, peer: usize, path: SimulatedPath) -> InvariantResult {
        let member = &self.members[at];
        if member.rows.contains_key(&path) {
            self.record_read(at, path);
            return Ok(());
        }
        let Some(record) = member
            .find(path)
            .or_else(|| self.request_record(at, peer, path))
        else {
            return Ok(());
        };
        self.log_step(format!("{at} reads {path}, and may ask {peer}"));
        self.check_may_serve(at, path.version(&record))?;
        self.download(at, path, record);
        self.record_read(at, path);
        Ok(())
    }

    fn record_read(&mut self, at: usize, path: SimulatedPath) {
        if let Some(row) = self.members[at].rows.get_mut(&path) {
            row.record.used_at = self.now;
        }
    }

    pub(super) fn request_record(
        &self,
        at: usize,
        peer: usize,
        path: SimulatedPath,
    ) -> Option<PathRecord> {
        let record = self.members[peer].repeat_record(path)?;
        let member = &self.members[at];
        if !member.is_signed(path, &record) {
            return None;
        }
        if !self.has_mutant(Mutant::AcceptsAnyAnswer)
            && !member.directory().may_serve_peer_record(&record)
        {
            return None;
        }
        Some(record)
    }
}

impl SimulatedMember {
    pub(super) fn announce(&mut self, path: SimulatedPath, record: PathRecord) {
        let build = path.version(&record);
        self.own_paths.insert(path);
        self.append(vec![
            Record::Have(vec![build.nar]),
            Record::Promise(build.promises()),
            Record::Path(record),
        ]);
    }

    /// The record that repeats the push of a stored path.
    pub(super) fn repeat_record(&self, path: SimulatedPath) -> Option<PathRecord> {
        let row = self.rows.get(&path)?;
        let mut record = row.record.clone();
        record.renews.clear();
        let quarantine = self.directory().quarantined_at(path.cache, path.hash);
        record.origin = OriginalPush::Repeat(row.pushed_at);
        record.seen_quarantine = Some(match quarantine {
            Some(at) if self.status(path) != PathStatus::Removed => at,
            Some(_) | None => UnixTime(0),
        });
        Some(record)
    }
}
