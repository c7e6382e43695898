//! Pushes, reads and removes paths, and applies the directory's changes to the store.

use std::collections::BTreeSet;

use attic_p2p::directory::{Change, Standing};
use attic_p2p::record::{Del, DelReason, PathOrigin, PathRecord, Record, Tombstones};

use crate::copies::member::{IN_MEMORY, Member, Path, Row, State};
use crate::copies::{Checked, LEN, Mutant, OWNER, World};

impl World {
    pub(super) fn push(&mut self, at: usize, path: Path) {
        if self.members[at].duties.is_some() || !self.make_room(at, path) {
            return;
        }
        self.tell(format!("{at} pushes {path}"));
        let member = &mut self.members[at];
        let mut record = self.credentials.path(path.number, LEN);
        record.cache = path.cache;
        record.used_at = self.now;
        if !member.is_older {
            let pushed_at = member
                .directory()
                .push_time(path.cache, path.hash, self.now);
            record.origin = PathOrigin::Push(pushed_at);
        }
        self.keys.sign(member.config(path), &mut record);
        if let Some(handover) = member.handovers.get_mut(&path) {
            handover.cancel();
        }
        member.rows.insert(path, Row::of(record.clone()));
        member.announce(path, record);
        self.oracle.pushed(path, &member.logs);
    }

    pub(super) fn remove(&mut self, at: usize, path: Path, reason: DelReason) {
        let is_older = self.members[at].is_older;
        if is_older {
            self.fetch_logs(at, OWNER);
        }
        if self.members[at].find(path).is_none() {
            return;
        }
        self.tell(format!("{at} removes {path}: {reason:?}"));
        let leaves_tombstone = !self.is(Mutant::NoTombstones);
        let member = &mut self.members[at];
        let due = member
            .directory()
            .to_remove(&member.logs.log, (path.cache, path.hash), self.now);
        let (dots, time) = due.expect(IN_MEMORY);
        let mut records = Vec::new();
        if leaves_tombstone {
            records.push(Record::Tombstones(Tombstones {
                cache: path.cache,
                reason,
                at: time,
                paths: vec![path.hash],
            }));
        }
        records.push(Record::Del(Del {
            dots: dots.into_iter().collect(),
            reason,
        }));
        member.append(records);
        self.oracle.removed(path, &member.logs);
        if is_older {
            self.fetch_logs(OWNER, at);
        }
    }

    /// A client reads a path that `at` lacks. If the directory lacks it too, `peer` is asked.
    pub(super) fn read(&mut self, at: usize, peer: usize, path: Path) -> Checked {
        let member = &self.members[at];
        if member.rows.contains_key(&path) {
            return Ok(());
        }
        let Some(record) = member
            .find(path)
            .or_else(|| self.ask_for_record(at, peer, path))
        else {
            return Ok(());
        };
        self.tell(format!("{at} reads {path}, and may ask {peer}"));
        if !self.members[at].is_older {
            self.check_may_serve(at, path)?;
        }
        self.download(at, path, record);
        Ok(())
    }

    pub(super) fn ask_for_record(&self, at: usize, peer: usize, path: Path) -> Option<PathRecord> {
        let record = self.members[peer].repeat(path)?;
        let member = &self.members[at];
        if !member.is_signed(path, &record) {
            return None;
        }
        if !self.is(Mutant::AcceptsAnyAnswer) && !member.accepts(path, &record) {
            return None;
        }
        Some(record)
    }

    /// `at` fetches all logs of `from`, who learns nothing.
    pub(super) fn fetch_logs(&mut self, at: usize, from: usize) {
        let segments = self.members[from].logs.segments_for(&self.members[at].logs);
        self.members[at].logs.take(&segments);
        self.apply_changes(at);
    }

    /// `at` gets the next few segments of one log.
    pub(super) fn gossip(&mut self, at: usize, from: usize) {
        let mut segments = self.members[from].logs.segments_for(&self.members[at].logs);
        let author = self.members[from].logs.id;
        segments.retain(|segment| segment.head().node == author);
        segments.truncate(1 + self.random.below(8) as usize);
        self.members[at].logs.take(&segments);
        self.apply_changes(at);
    }

    pub(super) fn apply_changes(&mut self, at: usize) {
        while !self.members[at].logs.changes.is_empty() {
            let mut paths = BTreeSet::new();
            let mut caches = BTreeSet::new();
            for change in std::mem::take(&mut self.members[at].logs.changes) {
                match change {
                    Change::Path { cache, hash } => {
                        paths.extend(
                            self.paths
                                .iter()
                                .find(|path| path.cache == cache && path.hash == hash),
                        );
                    }
                    Change::Cache(cache) => _ = caches.insert(cache),
                    Change::Everything => {
                        paths.extend(self.paths.iter().copied());
                        caches.extend(self.caches.iter().copied());
                    }
                    _ => {}
                }
            }
            for path in &paths {
                self.members[at].path_changed(*path);
            }
            for cache in caches {
                self.sign_again(at, cache);
            }
            if at == OWNER {
                for path in paths {
                    self.renew_late_push(path);
                }
            }
        }
    }

    /// A member that has left comes back, catches up with `from`, and reconciles its store.
    pub(super) fn rejoin(&mut self, at: usize, from: usize) {
        self.tell(format!("{at} rejoins through {from}"));
        let member = &mut self.members[at];
        let holder = member.logs.certificate.value().holder();
        member.logs.renew(holder, &self.credentials);
        self.fetch_logs(at, from);
        let pushes = self.is(Mutant::RejoinPushes);
        let member = &mut self.members[at];
        member.state = State::Running;
        for path in member.stored() {
            let is_unknown = if member.is_older {
                !member.has_heard_of(path)
            } else if pushes {
                !member.is_announced(path)
            } else {
                member.standing(path) == Standing::Unrecorded
            };
            match member.repeat(path) {
                Some(mut record) if is_unknown && member.is_signed(path, &record) => {
                    if pushes && !member.is_older {
                        record.origin = PathOrigin::Push(self.now);
                    }
                    member.announce(path, record);
                }
                Some(_) | None => member.prune(path),
            }
        }
    }
}

impl Member {
    /// Whether a record that the directory may lack can be served and stored.
    pub(super) fn accepts(&self, path: Path, record: &PathRecord) -> bool {
        if self.is_older {
            return self.is_announced(path) || !self.has_heard_of(path);
        }
        self.directory().accepts_answer(record)
    }

    fn announce(&mut self, path: Path, record: PathRecord) {
        self.append(vec![
            Record::Hold(vec![path.nar]),
            Record::Promise(path.promises()),
            Record::Path(record),
        ]);
    }

    /// The record that repeats the push of a stored path.
    fn repeat(&self, path: Path) -> Option<PathRecord> {
        let row = self.rows.get(&path)?;
        let mut record = row.record.clone();
        record.renews.clear();
        record.origin = if self.is_older {
            PathOrigin::Unstated
        } else {
            PathOrigin::Repeat(row.pushed_at)
        };
        Some(record)
    }

    /// Whether any log has a record of the path, removed or not.
    fn has_heard_of(&self, path: Path) -> bool {
        let directory = self.directory();
        directory.tips().iter().any(|tip| {
            directory
                .announced_at(tip.node, path.cache, path.hash)
                .is_some()
        })
    }

    fn standing(&self, path: Path) -> Standing {
        let row = &self.rows[&path];
        let log = &self.logs.log;
        let last_push = self.directory().last_push(log, path.cache, path.hash);
        let pushed_at = last_push.expect(IN_MEMORY).max(row.pushed_at);
        let nar = &row.record.info.nar_hash;
        self.directory()
            .standing(log, (path.cache, path.hash), nar, pushed_at)
            .expect(IN_MEMORY)
    }

    fn path_changed(&mut self, path: Path) {
        if !self.is_older {
            self.follow_removal(path);
        }
        self.confirmed.remove(&path);
        if self.state != State::Left && self.rows.contains_key(&path) {
            self.prune(path);
        }
    }

    fn follow_removal(&mut self, path: Path) {
        let log = &self.logs.log;
        let mut records = Vec::new();
        let stale = self.directory().stale_renewals(log, path.cache, path.hash);
        for renewal in stale.expect(IN_MEMORY) {
            records.push(Record::Del(Del {
                dots: vec![renewal.dot],
                reason: renewal.reason,
            }));
        }
        let missing = self
            .directory()
            .missing_tombstone(log, path.cache, path.hash);
        records.extend(missing.expect(IN_MEMORY).map(Record::Tombstones));
        self.append(records);
    }

    fn prune(&mut self, path: Path) {
        if self.is_older {
            if !self.is_announced(path) {
                self.delete(path);
            }
            return;
        }
        match self.standing(path) {
            Standing::Alive(record) => {
                self.rows
                    .entry(path)
                    .and_modify(|row| row.record.info = record.info);
            }
            Standing::Unverified => {}
            Standing::Replaced(..)
            | Standing::Removed
            | Standing::Expired
            | Standing::Unrecorded => self.delete(path),
        }
    }
}
