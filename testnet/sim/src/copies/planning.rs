//! Runs the node's [`plan`] on changed paths, from the queue and in sweeps, and carries it out.

use attic_p2p::copies::{
    Action, Answer, Depth, Difference, Goal, Knowledge, PathState, Rejoined, Rival, StoredPath,
    Trigger, plan,
};
use attic_p2p::directory::Standing;
use attic_p2p::record::{Del, DelReason, PathOrigin, Record};

use crate::copies::member::{IN_MEMORY, Row};
use crate::copies::path::{Build, Path};
use crate::copies::{Mutant, World};

impl World {
    /// Does what needs no other member, and queues the path if more is left.
    pub(super) fn follow(&mut self, at: usize, path: Path, trigger: Trigger) {
        if !self.act(at, path, trigger).is_empty() {
            self.members[at].queue.insert(path);
        }
    }

    pub(super) fn work_off_queue(&mut self, at: usize) {
        for path in std::mem::take(&mut self.members[at].queue) {
            for action in self.act(at, path, Trigger::Queue) {
                match action {
                    Action::AskForCopies(nar) => {
                        self.begin(at, Build { path, nar }, Goal::Repair);
                        continue;
                    }
                    Action::FetchRival(nar) => self.fetch_rival(at, Build { path, nar }),
                    Action::HandOver(nar) => self.begin_handover(at, Build { path, nar }),
                    _ => {}
                }
                self.members[at].queue.insert(path);
            }
        }
    }

    pub(super) fn sweep_store(&mut self, at: usize, depth: Depth) {
        if depth == Depth::Records {
            self.members[at].expected.clear();
        }
        for Build { path, .. } in self.members[at].stored() {
            let member = &self.members[at];
            let row = &member.rows[&path];
            let push = (&row.record.info, row.pushed_at);
            let roster = self.roster(at, path);
            if roster.is_out_of_order(member.directory(), &member.logs.log, push, depth) {
                self.follow(at, path, Trigger::Change);
            }
        }
    }

    /// Begins the searches for the builds that need another copy.
    pub(super) fn repair(&mut self, at: usize) {
        for path in self.paths.clone() {
            if self.shortfalls(at, path).is_empty() {
                continue;
            }
            for action in self.act(at, path, Trigger::Sweep) {
                if let Action::AskForCopies(nar) = action {
                    self.begin(at, Build { path, nar }, Goal::Repair);
                }
            }
        }
    }

    fn fetch_rival(&mut self, at: usize, rival: Build) {
        if self.answer(at, at, rival, None) == Answer::NoRoom {
            self.act(at, rival.path, Trigger::NoRoom);
        }
    }

    /// Returns the actions that need other members or time.
    fn act(&mut self, at: usize, path: Path, trigger: Trigger) -> Vec<Action> {
        let mut state = self.state(at, path, trigger);
        if let Some(mutant) = self.mutant {
            mutant.distort(&mut state);
        }
        if self.members[at].is_older {
            // It only repairs by the plan. `following` has its own way with the directory.
            if let Some(stored) = &mut state.stored {
                stored.difference = None;
            }
        }
        plan(&state)
            .into_iter()
            .filter_map(|action| self.carry_out(at, path, action))
            .collect()
    }

    fn carry_out(&mut self, at: usize, path: Path, action: Action) -> Option<Action> {
        let Some(build) = self.members[at].build(path) else {
            return Some(action);
        };
        match action {
            Action::TakeSignatures(info) => {
                self.members[at].rows.get_mut(&path)?.record.info = *info
            }
            Action::Announce => return self.announce_again(at, build),
            Action::Promise => _ = self.promise(at, build),
            Action::RemoveRival(dot) => {
                self.tell(format!("{at} removes the rival of {build}"));
                self.members[at].append(vec![Record::Del(Del {
                    dots: vec![dot],
                    reason: DelReason::Expired,
                })]);
            }
            Action::Delete(_) => {
                self.tell(format!("{at} deletes {build}"));
                if self.deletions.is_ok() {
                    self.deletions = self.check_deletion(at, build);
                }
                self.members[at].delete(path);
            }
            action => return Some(action),
        }
        None
    }

    /// A path whose key has ended waits, since stored paths are not signed again here.
    fn announce_again(&mut self, at: usize, build: Build) -> Option<Action> {
        let path = build.path;
        let member = &mut self.members[at];
        let mut record = member.repeat(path)?;
        if !member.is_signed(path, &record) {
            return Some(Action::Wait);
        }
        let last_push = member
            .directory()
            .last_push(&member.logs.log, path.cache, path.hash);
        record.origin = PathOrigin::Repeat(last_push.expect(IN_MEMORY).max(record.pushed_at()));
        member.announce(path, record);
        self.tell(format!("{at} announces {build} again"));
        None
    }

    /// Attachments are not simulated.
    fn state(&self, at: usize, path: Path, trigger: Trigger) -> PathState {
        let member = &self.members[at];
        let dots = member.directory().dots(path.cache, path.hash);
        let row = member.rows.get(&path);
        PathState {
            knows_cache: member.directory().cache(path.cache).is_some(),
            may_write: member.may_write(),
            has_successor: self.roster(at, path).has_successor(),
            knowledge: member.knowledge,
            is_announced: !dots.is_empty(),
            has_own_record: dots.iter().any(|dot| dot.node == member.logs.id),
            stored: row.map(|row| self.stored(at, path, row, trigger)),
            shortfalls: self.shortfalls(at, path),
            has_attachments: false,
            missing_attachments: Vec::new(),
            trigger,
        }
    }

    fn stored(&self, at: usize, path: Path, row: &Row, trigger: Trigger) -> StoredPath {
        let member = &self.members[at];
        let directory = member.directory();
        let log = &member.logs.log;
        let roster = self.roster(at, path);
        let build = path.build(&row.record);
        let push = (&row.record.info, row.pushed_at);
        let standing = roster.compare(directory, log, push, trigger.depth());
        let difference = standing.expect(IN_MEMORY).map(|standing| Difference {
            awaits_record: member.expected.contains(&path),
            is_build_announced: member.find_build(build).is_some(),
            is_signed: member.is_signed(path, &row.record),
            is_used: self.is_within_period(path, row.record.used_at),
            is_pinned: member.is_pinned(path),
            // Nobody is away for a year, or takes pushes meanwhile.
            is_doubtful: false,
            rejoined: (trigger == Trigger::Rejoin).then_some(Rejoined::StoredBefore),
            rival: match &standing {
                Standing::Replaced(_, rival) => {
                    roster.rival(directory, path.hash, path.build(rival).nar)
                }
                _ => Rival::default(),
            },
            standing,
        });
        StoredPath {
            nar: build.nar,
            // The member does not know of damage until it checks the path, and then deletes it.
            is_whole: !row.is_damaged || difference.is_none(),
            is_promised: member.is_promised(build),
            is_unwanted: roster.is_unwanted(directory, log, path.hash),
            difference,
        }
    }
}

impl Mutant {
    /// Gives the plan a wrong fact.
    fn distort(self, state: &mut PathState) {
        match self {
            Mutant::OnlyPusherRepairs if !state.has_own_record => state.shortfalls.clear(),
            Mutant::PrunesWhileCatchingUp => state.knowledge = Knowledge::CaughtUp,
            _ => {}
        }
        let Some(stored) = &mut state.stored else {
            return;
        };
        stored.is_unwanted &= self != Mutant::KeepsWhatItSigns;
        let Some(difference) = &mut stored.difference else {
            return;
        };
        match (self, &difference.standing) {
            (Mutant::DropsLosingBuild, Standing::Replaced(..)) => {
                state.trigger = Trigger::NoRoom;
                difference.rival.has_copies = true;
            }
            (Mutant::KeepsLosingBuild, _) => difference.rival.is_in_reach = false,
            (Mutant::WaitsForLostBuild, _) => difference.rival.is_kept = true,
            (Mutant::DropsUnrecorded, Standing::Unrecorded) => stored.is_whole = false,
            (Mutant::IgnoresReads, Standing::Expired) => difference.is_used = false,
            (Mutant::IgnoresPins, _) => difference.is_pinned = false,
            (Mutant::UndoesExpiry, _) => difference.is_used = true,
            _ => {}
        }
    }
}
