//! A simulated member handles a request to keep a path: it checks or fetches the NAR, and promises to keep it.

use attic_p2p::copies::{KeepReply, KeepStep, LocalCopyState, PlanTrigger, SearchGoal};
use attic_p2p::directory::PathStatus;
use attic_p2p::ids::NodeId;
use attic_p2p::record::{LogFrontier, PathRecord, Record};

use crate::copies::member::Row;
use crate::copies::path::{Build, Path};
use crate::copies::{Errand, LEN, Mutant, World};

impl World {
    pub(super) fn ask(&mut self, errand: &Errand, node: NodeId) -> KeepReply {
        let Errand {
            at, build, goal, ..
        } = *errand;
        let mut running = self.running().into_iter();
        let Some(to) = running.find(|to| self.members[*to].logs.id == node) else {
            return KeepReply::Declined;
        };
        let handover = (goal != SearchGoal::Repair).then_some(&errand.frontiers[..]);
        if handover.is_some() && (self.members[to].is_older || self.members[at].is_older) {
            self.fetch_logs(to, at);
            self.members[to].confirmed.remove(&build.path);
        }
        let answer = self.answer(to, at, build, handover);
        if let Some(frontiers) = handover
            && answer == KeepReply::Promised
        {
            self.history
                .taken_over
                .entry(node)
                .or_default()
                .extend(frontiers);
        }
        self.tell(format!("{at} asks {to} for {build} ({goal:?}): {answer:?}"));
        answer
    }

    pub(super) fn answer(
        &mut self,
        at: usize,
        asker: usize,
        build: Build,
        handover: Option<&[LogFrontier]>,
    ) -> KeepReply {
        let path = build.path;
        let member = &self.members[at];
        if member.duties.is_some() {
            return KeepReply::Declined;
        }
        if member.is_older {
            return self.answer_as_older(at, asker, path);
        }
        let (cache_members, copies) = self.count_copies(at, build);
        let stored = member.build(path);
        let asker_id = self.members[asker].logs.id;
        let mut request = cache_members.evaluate_request(
            member.directory(),
            &member.logs.log,
            &copies,
            asker_id,
            handover,
            stored.map(Build::tag),
        );
        request.is_behind &= !self.is(Mutant::ConfirmsWhileBehind);
        let record = self.record_to_fetch(at, asker, build);
        let holding = if member.fetching.contains_key(&build) {
            LocalCopyState::Busy
        } else if stored == Some(build) {
            LocalCopyState::Stored
        } else if record.is_some() {
            LocalCopyState::Fetchable
        } else {
            LocalCopyState::Unavailable
        };
        let step = request.next_step(holding, || {
            let freed = stored.filter(|other| *other != build && member.is_promised(*other));
            freed.is_some()
                || self.is(Mutant::PromisesWithoutRoom)
                || self.room(at).fits_promise(LEN)
        });
        match step {
            KeepStep::Reply(answer) => {
                if request.is_behind && answer == KeepReply::Working {
                    self.fetch_logs(at, asker);
                }
                answer
            }
            KeepStep::Fetch => {
                let record = record.expect("only a build with a record is fetched");
                self.members[at].fetching.insert(build, record);
                KeepReply::Working
            }
            KeepStep::Check if !member.has_whole(path) => {
                self.members[at].scrub();
                KeepReply::Working
            }
            KeepStep::Check | KeepStep::Promise => self.promise(at, build),
        }
    }

    /// Completes one of the copies that a member is fetching.
    pub(super) fn finish_fetch(&mut self, at: usize) {
        if let Some((build, record)) = self.members[at].fetching.pop_first() {
            self.download(at, build.path, record);
            if self.members[at].has_whole(build.path) {
                self.promise(at, build);
            }
        }
    }

    pub(super) fn download(&mut self, at: usize, path: Path, record: PathRecord) {
        let build = path.build(&record);
        if !self.has_source(build) || !self.members[at].accepts(path, &record) {
            return;
        }
        self.moves += u64::from(!self.members[at].has_nar(build.nar));
        if !self.make_room(at, path) {
            return;
        }
        let member = &mut self.members[at];
        let other = member.build(path).filter(|other| *other != build);
        if member.has_whole(path) && (other.is_none() || member.winner(path) != Some(build)) {
            return;
        }
        let mut row = Row::of(record);
        if let Some(old) = member.rows.get(&path) {
            row.pushed_at = row.pushed_at.max(old.pushed_at);
            row.record.used_at = row.record.used_at.max(old.record.used_at);
        }
        member.rows.insert(path, row);
        member.append(vec![Record::Have(vec![build.nar])]);
        self.tell(format!("{at} stores {build}"));
        if let Some(other) = other {
            if self.members[at].is_promised(other) {
                self.promise(at, build);
            }
            self.members[at].release(other);
        }
        let member = &mut self.members[at];
        if matches!(
            member.standing(path),
            PathStatus::Unrecorded | PathStatus::Expired
        ) {
            member.expected.insert(path);
        }
        self.follow(at, path, PlanTrigger::Change);
    }

    pub(super) fn has_source(&self, build: Build) -> bool {
        let mut running = self.running().into_iter();
        self.bucket.contains(&build) || running.any(|from| self.members[from].has_nar(build.nar))
    }

    fn record_to_fetch(&self, at: usize, asker: usize, build: Build) -> Option<PathRecord> {
        let path = build.path;
        let member = &self.members[at];
        let record = match member.build(path) {
            Some(stored) if stored == build => None,
            Some(_) => member.find(path),
            None => member
                .find_build(build)
                .or_else(|| self.ask_for_record(at, asker, path)),
        };
        record.filter(|record| path.build(record) == build)
    }

    fn answer_as_older(&mut self, at: usize, asker: usize, path: Path) -> KeepReply {
        let member = &self.members[at];
        if member.rows.contains_key(&path) {
            let confirmation = (member.logs.id, self.now);
            self.members[asker].confirmed.insert(path, confirmation);
            return KeepReply::Promised;
        }
        let record = member.find(path);
        self.members[asker].confirmed.remove(&path);
        let Some(record) = record else {
            return KeepReply::Declined;
        };
        self.members[at]
            .fetching
            .insert(path.build(&record), record);
        KeepReply::Working
    }

    pub(super) fn promise(&mut self, at: usize, build: Build) -> KeepReply {
        if !self.is(Mutant::PromisesUnsynced)
            && !self.members[at].logs.sync()
            && !self.is(Mutant::PromisesUnwritten)
        {
            return KeepReply::Declined;
        }
        let member = &mut self.members[at];
        let mut handover = member
            .handovers
            .get(&build.path)
            .copied()
            .unwrap_or_default();
        if member.build(build.path) != Some(build)
            || member.duties.is_some()
            || !handover.try_promise()
        {
            return KeepReply::Declined;
        }
        if !member.is_promised(build) {
            member.append(vec![Record::Promise(build.promises())]);
        }
        KeepReply::Promised
    }
}
