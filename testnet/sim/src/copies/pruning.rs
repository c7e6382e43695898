//! Exchanges logs, and makes the stored paths follow the directory.

use std::collections::BTreeSet;

use attic_p2p::copies::{Answer, Fate, Knowledge, Rival, StoredPath};
use attic_p2p::directory::{Change, Standing};
use attic_p2p::record::{Del, DelReason, PathOrigin, Record};

use crate::copies::member::{IN_MEMORY, Member, State};
use crate::copies::path::{Build, Path};
use crate::copies::{Mutant, OWNER, World};

impl World {
    /// `at` fetches all logs of `from`, who learns nothing.
    pub(super) fn fetch_logs(&mut self, at: usize, from: usize) {
        let segments = self.members[from].logs.segments_for(&self.members[at].logs);
        self.members[at].logs.take(&segments);
        let is_first = at != from && self.members[at].knowledge != Knowledge::CaughtUp;
        if is_first {
            self.members[at].knowledge = Knowledge::CaughtUp;
        }
        self.apply_changes(at);
        if is_first {
            self.settle_paths(at);
        }
    }

    /// `at` gets the next few segments of one log.
    pub(super) fn gossip(&mut self, at: usize, from: usize) {
        let mut segments = self.members[from].logs.segments_for(&self.members[at].logs);
        let author = self.members[from].logs.id;
        segments.retain(|segment| segment.head().node == author);
        segments.truncate(1 + self.random.below(8) as usize);
        self.members[at].logs.take(&segments);
        if at != from && self.members[at].knowledge == Knowledge::Unconfirmed {
            self.members[at].knowledge = Knowledge::CatchingUp;
        }
        self.apply_changes(at);
    }

    pub(super) fn apply_changes(&mut self, at: usize) {
        while !self.members[at].logs.changes.is_empty() {
            let mut paths = BTreeSet::new();
            let mut caches = BTreeSet::new();
            for change in std::mem::take(&mut self.members[at].logs.changes) {
                if matches!(
                    change,
                    Change::Member(_) | Change::Cache(_) | Change::Everything
                ) {
                    self.members[at].logs.log.flush();
                }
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
                self.path_changed(at, *path);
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

    /// Looks again at the paths that had to wait, and fetches the builds that outrank stored ones.
    pub(super) fn settle_paths(&mut self, at: usize) {
        for path in std::mem::take(&mut self.members[at].unsettled) {
            if let Some(rival) = self.prune(at, path)
                && self.answer(at, at, rival, None) == Answer::NoRoom
            {
                let standing = self.members[at].standing(path);
                let facts = StoredPath {
                    is_full: true,
                    ..self.facts(at, path, &standing)
                };
                self.carry_out(at, path, facts.fate(&standing), standing);
            }
        }
    }

    /// Takes up the pruning after a start.
    pub(super) fn resume_pruning(&mut self, at: usize) {
        for Build { path, .. } in self.members[at].stored() {
            let member = &self.members[at];
            let is_removed = member
                .directory()
                .removal_reason(path.cache, path.hash)
                .is_some();
            if is_removed || member.keeps(path) || !member.announced(path).is_empty() {
                self.prune(at, path);
            }
        }
    }

    /// A change that arrived during a download found no stored path.
    pub(super) fn prune_fetched(&mut self, at: usize, path: Path) {
        let member = &self.members[at];
        if !member.is_older
            && matches!(
                member.standing(path),
                Standing::Removed | Standing::Replaced(..)
            )
        {
            self.prune(at, path);
        }
    }

    /// Announces the paths that the cluster does not know, and prunes the others.
    pub(super) fn reconcile(&mut self, at: usize) {
        let pushes = self.is(Mutant::RejoinPushes);
        for build in self.members[at].stored() {
            let path = build.path;
            let member = &mut self.members[at];
            let is_unknown = if member.is_older {
                !member.has_heard_of(path)
            } else if pushes {
                !member.is_announced(build)
            } else {
                member.standing(path) == Standing::Unrecorded
            };
            match member.repeat(path) {
                Some(mut record)
                    if is_unknown && member.may_write() && member.is_signed(path, &record) =>
                {
                    if pushes && !member.is_older {
                        record.origin = PathOrigin::Push(self.now);
                    }
                    member.announce(path, record);
                }
                Some(_) | None => _ = self.prune(at, path),
            }
        }
    }

    fn path_changed(&mut self, at: usize, path: Path) {
        let member = &mut self.members[at];
        if !member.is_older {
            member.follow_removal(path);
        }
        member.confirmed.remove(&path);
        if member.state != State::Left {
            self.prune(at, path);
        }
    }

    /// Returns the build to fetch in place of the stored one.
    fn prune(&mut self, at: usize, path: Path) -> Option<Build> {
        let member = &mut self.members[at];
        let build = member.build(path)?;
        if member.is_older {
            if !member.is_announced(build) {
                member.delete(path);
            }
            return None;
        }
        let standing = member.standing(path);
        let fate = self.facts(at, path, &standing).fate(&standing);
        self.carry_out(at, path, fate, standing)
    }

    fn facts(&self, at: usize, path: Path, standing: &Standing) -> StoredPath {
        let member = &self.members[at];
        let mut facts = StoredPath {
            is_bound: member.keeps(path)
                || (member.has_whole(path) && member.own_record(path).is_some()),
            may_write: member.may_write(),
            knowledge: member.knowledge,
            is_used: true,
            is_pinned: false,
            is_doubtful: false,
            rival: Rival::default(),
            is_announced: member
                .build(path)
                .is_some_and(|build| member.find_build(build).is_some()),
            is_full: false,
        };
        if let Standing::Replaced(_, record) = standing {
            facts.rival =
                self.roster(at, path)
                    .rival(member.directory(), path.hash, path.build(record).nar);
        }
        match (self.mutant, standing) {
            (Some(Mutant::DropsLosingBuild), Standing::Replaced(..)) => {
                facts.is_full = true;
                facts.rival.has_copies = true;
            }
            (Some(Mutant::KeepsLosingBuild), _) => facts.rival.is_in_reach = false,
            (Some(Mutant::WaitsForLostBuild), _) => facts.rival.is_kept = true,
            (Some(Mutant::DropsUnrecorded), Standing::Unrecorded) => facts.is_bound = false,
            (Some(Mutant::PrunesWhileCatchingUp), _) => facts.knowledge = Knowledge::CaughtUp,
            _ => {}
        }
        facts
    }

    fn carry_out(
        &mut self,
        at: usize,
        path: Path,
        fate: Fate,
        standing: Standing,
    ) -> Option<Build> {
        let build = self.members[at].build(path)?;
        if fate != Fate::Keep {
            self.tell(format!("{at} decides on {build}: {fate:?}"));
        }
        if fate == Fate::Delete && self.deletions.is_ok() {
            self.deletions = self.check_deletion(at, build);
        }
        let member = &mut self.members[at];
        match (fate, standing) {
            (Fate::Keep, Standing::Alive(record)) => {
                member.rows.get_mut(&path)?.record.info = record.info
            }
            (Fate::Keep, _) => {}
            (Fate::Delete, _) => member.delete(path),
            (Fate::Swap, Standing::Replaced(_, rival)) => {
                member.unsettled.insert(path);
                return Some(path.build(&rival));
            }
            (Fate::RemoveRival, Standing::Replaced(dot, _)) => {
                member.append(vec![Record::Del(Del {
                    dots: vec![dot],
                    reason: DelReason::Expired,
                })]);
            }
            (Fate::Announce, _) => member.announce_again(path),
            (Fate::Wait | Fate::Report | Fate::Swap | Fate::RemoveRival, _) => {
                _ = member.unsettled.insert(path)
            }
        }
        None
    }
}

impl Member {
    pub(super) fn standing(&self, path: Path) -> Standing {
        let row = &self.rows[&path];
        let nar = &row.record.info.nar_hash;
        self.directory()
            .standing(&self.logs.log, (path.cache, path.hash), nar, row.pushed_at)
            .expect(IN_MEMORY)
    }

    fn announce_again(&mut self, path: Path) {
        match self.repeat(path) {
            Some(mut record) if self.is_signed(path, &record) => {
                let last_push = self
                    .directory()
                    .last_push(&self.logs.log, path.cache, path.hash);
                record.origin =
                    PathOrigin::Repeat(last_push.expect(IN_MEMORY).max(record.pushed_at()));
                self.announce(path, record);
            }
            Some(_) | None => _ = self.unsettled.insert(path),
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
            records.push(Record::Del(Del {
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
