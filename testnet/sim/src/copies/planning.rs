//! Runs the node's [`plan`] for changed, queued and swept paths of a simulated member, and applies its actions.

use attic_p2p::copies::{
    Action, Answer, Depth, Difference, Goal, Knowledge, PathState, Rejoined, Replacement,
    StoredPath, Trigger, plan,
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
                    Action::HandOver(nar) => {
                        self.begin_handover(at, Build { path, nar }, Goal::Yield)
                    }
                    Action::Wait | Action::Report => {}
                    Action::TakeSignatures(_)
                    | Action::Announce
                    | Action::Promise
                    | Action::RemoveRival(_)
                    | Action::Delete(_) => unreachable!("`carry_out` has done {action:?}"),
                    Action::AnnounceAttachments
                    | Action::FetchAttachments(_)
                    | Action::HandOverAttachments
                    | Action::DeleteAttachments => unreachable!("attachments are not simulated"),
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
            let cache_members = self.cache_members(at, path);
            if cache_members.is_out_of_order(member.directory(), &member.logs.log, push, depth) {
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
            Action::AskForCopies(_)
            | Action::FetchRival(_)
            | Action::HandOver(_)
            | Action::AnnounceAttachments
            | Action::FetchAttachments(_)
            | Action::HandOverAttachments
            | Action::DeleteAttachments
            | Action::Report
            | Action::Wait => return Some(action),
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
        let cache_members = self.cache_members(at, path);
        let build = path.build(&row.record);
        let push = (&row.record.info, row.pushed_at);
        let standing = cache_members.compare(directory, log, push, trigger.depth());
        let difference = standing
            .expect(IN_MEMORY)
            .map(|standing| self.difference(at, build, standing, trigger));
        StoredPath {
            nar: build.nar,
            // The member does not know of damage until it checks the path, and then deletes it.
            is_whole: !row.is_damaged || difference.is_none(),
            is_promised: member.is_promised(build),
            has_successors: cache_members.has_successors(&self.count_copies(at, build).1),
            is_unwanted: cache_members.is_unwanted(directory, log, path.hash),
            difference,
        }
    }

    fn difference(
        &self,
        at: usize,
        build: Build,
        standing: Standing,
        trigger: Trigger,
    ) -> Difference {
        let path = build.path;
        let member = &self.members[at];
        let stored = &member.rows[&path].record;
        let is_signed = member.is_signed(path, stored);
        let is_used = self.is_within_period(path, stored.used_at);
        let is_pinned = member.is_pinned(path) && !self.is(Mutant::IgnoresPins);
        match standing {
            Standing::Alive(record) => Difference::Signatures(Box::new(record.info)),
            Standing::Unverified => Difference::Unverified,
            // Nobody takes pushes while away.
            Standing::Unrecorded if trigger == Trigger::Rejoin => Difference::Rejoined {
                arrival: Rejoined::StoredBefore,
                is_signed,
            },
            _ if member.expected.contains(&path) => Difference::AwaitsRecord,
            Standing::Removed => Difference::Removed,
            Standing::Expired => Difference::Expired {
                is_needed: is_pinned || (is_used && !self.is(Mutant::IgnoresReads)),
            },
            // Nobody is away for a year.
            Standing::Unrecorded => Difference::Unrecorded {
                is_used,
                is_pinned,
                is_doubtful: false,
            },
            Standing::Replaced(dot, record) => {
                let cache_members = self.cache_members(at, path);
                Difference::Replaced(Replacement {
                    rival: cache_members.rival(
                        member.directory(),
                        path.hash,
                        path.build(&record).nar,
                    ),
                    is_announced: member.find_build(build).is_some(),
                    is_signed,
                    dot,
                    record,
                })
            }
        }
    }
}

impl Mutant {
    /// Falsifies an input of the plan, as the active mutant requires.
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
        match (self, difference) {
            (Mutant::DropsLosingBuild, Difference::Replaced(loser)) => {
                state.trigger = Trigger::NoRoom;
                loser.rival.has_copies = true;
            }
            (Mutant::KeepsLosingBuild, Difference::Replaced(loser)) => {
                loser.rival.is_in_reach = false;
            }
            (Mutant::WaitsForLostBuild, Difference::Replaced(loser)) => loser.rival.is_kept = true,
            (Mutant::DropsUnrecorded, Difference::Unrecorded { .. }) => stored.is_whole = false,
            (Mutant::UndoesExpiry, Difference::Expired { is_needed }) => *is_needed = true,
            _ => {}
        }
    }
}
