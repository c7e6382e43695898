//! Exchanges logs between simulated members, and plans again each path that the new records affect.

use std::collections::BTreeSet;

use attic_p2p::copies::{LogSyncState, PlanTrigger, SweepDepth};
use attic_p2p::directory::{DirectoryChange, PathStatus};
use attic_p2p::record::{OriginalPush, PathRemovalRecord, Record};

use crate::copies::member::{IN_MEMORY, MemberRunState, SimulatedMember};
use crate::copies::path::SimulatedPath;
use crate::copies::{CopySimulation, Mutant};

impl CopySimulation {
    /// `at` fetches all logs of `from`, who learns nothing.
    pub(super) fn fetch_logs(&mut self, at: usize, from: usize) {
        let segments = self.members[from].logs.segments_for(&self.members[at].logs);
        self.members[at].logs.apply_segments(&segments);
        let is_first = at != from && self.members[at].sync_state != LogSyncState::CaughtUp;
        if is_first {
            self.members[at].sync_state = LogSyncState::CaughtUp;
        }
        self.apply_changes(at);
        if is_first {
            self.drain_queue(at);
        }
    }

    /// `at` gets the next few segments of one log.
    pub(super) fn gossip(&mut self, at: usize, from: usize) {
        let mut segments = self.members[from].logs.segments_for(&self.members[at].logs);
        let author = self.members[from].logs.id;
        segments.retain(|segment| segment.head().node == author);
        segments.truncate(1 + self.random.below(8) as usize);
        self.members[at].logs.apply_segments(&segments);
        if at != from && self.members[at].sync_state == LogSyncState::Unconfirmed {
            self.members[at].sync_state = LogSyncState::CatchingUp;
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
                    DirectoryChange::Member(_)
                        | DirectoryChange::Cache(_)
                        | DirectoryChange::Everything
                ) {
                    self.members[at].logs.sync();
                }
                match change {
                    DirectoryChange::Path { cache, hash } => {
                        paths.extend(
                            self.paths
                                .iter()
                                .find(|path| path.cache == cache && path.hash == hash),
                        );
                    }
                    DirectoryChange::Cache(cache) => _ = caches.insert(cache),
                    DirectoryChange::Everything => {
                        is_everything = true;
                        caches.extend(self.caches.iter().copied());
                    }
                    _ => {}
                }
            }
            for path in paths {
                self.path_changed(at, path);
            }
            if is_everything {
                self.everything_changed(at);
            }
            for cache in caches {
                self.sign_again(at, cache);
            }
        }
    }

    /// Plans all stored paths of a member that has joined again.
    pub(super) fn reconcile(&mut self, at: usize) {
        let pushes = self.has_mutant(Mutant::RejoinPushes);
        for build in self.members[at].stored() {
            let path = build.path;
            let member = &mut self.members[at];
            // The mutant goes by no plan.
            let is_taken_for_new = pushes && !member.is_announced(build);
            match member.repeat_record(path) {
                Some(mut record)
                    if is_taken_for_new
                        && member.may_write()
                        && member.is_signed(path, &record) =>
                {
                    record.origin = OriginalPush::Push(self.now);
                    member.announce(path, record);
                }
                _ => self.plan_changed_path(at, path, PlanTrigger::Rejoin),
            }
        }
    }

    fn everything_changed(&mut self, at: usize) {
        for path in self.paths.clone() {
            self.members[at].queue_change(path);
        }
        if self.members[at].state != MemberRunState::Left {
            self.sweep_store(at, SweepDepth::Records);
        }
    }

    fn path_changed(&mut self, at: usize, path: SimulatedPath) {
        self.members[at].queue_change(path);
        if self.members[at].state != MemberRunState::Left {
            self.plan_changed_path(at, path, PlanTrigger::Change);
        }
    }
}

impl SimulatedMember {
    pub(super) fn status(&self, path: SimulatedPath) -> PathStatus {
        let row = &self.rows[&path];
        let nar = &row.record.info.nar_hash;
        self.directory()
            .status(&self.logs.log, (path.cache, path.hash), nar, row.pushed_at)
            .expect(IN_MEMORY)
    }

    fn queue_change(&mut self, path: SimulatedPath) {
        self.expected.remove(&path);
        self.follow_removal(path);
    }

    fn follow_removal(&mut self, path: SimulatedPath) {
        let log = &self.logs.log;
        let mut records = Vec::new();
        let stale = self.directory().stale_renewals(log, path.cache, path.hash);
        for renewal in stale.expect(IN_MEMORY) {
            if !self.may_write() && renewal.dot.node != self.logs.id {
                continue;
            }
            records.push(Record::Remove(PathRemovalRecord {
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
