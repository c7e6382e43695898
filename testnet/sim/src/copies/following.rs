//! Exchanges logs between simulated members, and plans again each path that the new records affect.

use std::collections::BTreeSet;

use attic_p2p::copies::{LogSyncState, PlanTrigger, SweepDepth};
use attic_p2p::directory::{PathStatus, ViewChange};
use attic_p2p::record::{PathOrigin, Record, RemovalRecord};

use crate::copies::member::{IN_MEMORY, Member, MemberState};
use crate::copies::path::Path;
use crate::copies::{Mutant, OWNER, World};

impl World {
    /// `at` fetches all logs of `from`, who learns nothing.
    pub(super) fn fetch_logs(&mut self, at: usize, from: usize) {
        let segments = self.members[from].logs.segments_for(&self.members[at].logs);
        self.members[at].logs.take(&segments);
        let is_first = at != from && self.members[at].knowledge != LogSyncState::CaughtUp;
        if is_first {
            self.members[at].knowledge = LogSyncState::CaughtUp;
        }
        self.apply_changes(at);
        if is_first {
            self.work_off_queue(at);
        }
    }

    /// `at` gets the next few segments of one log.
    pub(super) fn gossip(&mut self, at: usize, from: usize) {
        let mut segments = self.members[from].logs.segments_for(&self.members[at].logs);
        let author = self.members[from].logs.id;
        segments.retain(|segment| segment.head().node == author);
        segments.truncate(1 + self.random.below(8) as usize);
        self.members[at].logs.take(&segments);
        if at != from && self.members[at].knowledge == LogSyncState::Unconfirmed {
            self.members[at].knowledge = LogSyncState::CatchingUp;
        }
        self.apply_changes(at);
    }

    pub(super) fn apply_changes(&mut self, at: usize) {
        while !self.members[at].logs.changes.is_empty() {
            let mut paths = BTreeSet::new();
            let mut caches = BTreeSet::new();
            let mut is_everything = false;
            for change in std::mem::take(&mut self.members[at].logs.changes) {
                if matches!(
                    change,
                    ViewChange::Member(_) | ViewChange::Cache(_) | ViewChange::Everything
                ) {
                    self.members[at].logs.sync();
                }
                match change {
                    ViewChange::Path { cache, hash } => {
                        paths.extend(
                            self.paths
                                .iter()
                                .find(|path| path.cache == cache && path.hash == hash),
                        );
                    }
                    ViewChange::Cache(cache) => _ = caches.insert(cache),
                    ViewChange::Everything => {
                        is_everything = true;
                        caches.extend(self.caches.iter().copied());
                    }
                    _ => {}
                }
            }
            for path in &paths {
                self.path_changed(at, *path);
            }
            if is_everything {
                self.everything_changed(at);
                paths.extend(self.paths.iter().copied());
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

    /// Plans all stored paths of a member that has joined again.
    pub(super) fn reconcile(&mut self, at: usize) {
        let pushes = self.is(Mutant::RejoinPushes);
        for build in self.members[at].stored() {
            let path = build.path;
            let member = &mut self.members[at];
            // The older member and the mutant go by no plan.
            let is_taken_for_new = if member.is_older {
                !member.has_heard_of(path)
            } else {
                pushes && !member.is_announced(build)
            };
            match member.repeat(path) {
                Some(mut record)
                    if is_taken_for_new
                        && member.may_write()
                        && member.is_signed(path, &record) =>
                {
                    if !member.is_older {
                        record.origin = PathOrigin::Push(self.now);
                    }
                    member.announce(path, record);
                }
                _ if member.is_older => member.delete_unannounced(path),
                _ => self.follow(at, path, PlanTrigger::Rejoin),
            }
        }
    }

    fn everything_changed(&mut self, at: usize) {
        for path in self.paths.clone() {
            self.members[at].note_change(path);
        }
        if self.members[at].state != MemberState::Left {
            self.sweep_store(at, SweepDepth::Records);
        }
    }

    fn path_changed(&mut self, at: usize, path: Path) {
        self.members[at].note_change(path);
        if self.members[at].state != MemberState::Left {
            self.follow(at, path, PlanTrigger::Change);
        }
    }
}

impl Member {
    pub(super) fn standing(&self, path: Path) -> PathStatus {
        let row = &self.rows[&path];
        let nar = &row.record.info.nar_hash;
        self.directory()
            .status(&self.logs.log, (path.cache, path.hash), nar, row.pushed_at)
            .expect(IN_MEMORY)
    }

    fn note_change(&mut self, path: Path) {
        self.confirmed.remove(&path);
        self.expected.remove(&path);
        if !self.is_older {
            self.follow_removal(path);
        } else if self.state != MemberState::Left {
            self.delete_unannounced(path);
        }
    }

    fn delete_unannounced(&mut self, path: Path) {
        if self
            .build(path)
            .is_some_and(|build| !self.is_announced(build))
        {
            self.delete(path);
        }
    }

    fn follow_removal(&mut self, path: Path) {
        let log = &self.logs.log;
        let mut records = Vec::new();
        let stale = self.directory().stale_renewals(log, path.cache, path.hash);
        for renewal in stale.expect(IN_MEMORY) {
            if !self.may_write() && renewal.dot.node != self.logs.id {
                continue;
            }
            records.push(Record::Remove(RemovalRecord {
                dots: vec![renewal.dot],
                reason: renewal.reason,
            }));
        }
        let missing = self
            .directory()
            .missing_tombstone(log, path.cache, path.hash);
        if self.may_write() {
            records.extend(missing.expect(IN_MEMORY).map(Record::Tombstones));
        }
        self.append(records);
    }
}
