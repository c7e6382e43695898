//! Runs the node's [`plan`] for changed, queued and swept paths of a simulated member, and applies its actions.

use attic_p2p::copies::{
    KeepReply, LogSyncState, PathAction, PathMismatch, PathPlanInputs, PlanTrigger,
    RejoinedPathOrigin, ReplacedVersion, SearchGoal, StoredPath, SweepDepth, plan,
};
use attic_p2p::directory::PathStatus;
use attic_p2p::record::{OriginalPush, PathRemovalRecord, Record, RemovalReason};

use crate::copies::member::{IN_MEMORY, StoredPathRow};
use crate::copies::path::{SimulatedPath, SimulatedVersion};
use crate::copies::{CopySimulation, Mutant};

impl CopySimulation {
    /// Does what needs no other member, and queues the path if more is left.
    pub(super) fn plan_changed_path(
        &mut self,
        at: usize,
        path: SimulatedPath,
        trigger: PlanTrigger,
    ) {
        if !self.plan_and_apply(at, path, trigger).is_empty() {
            self.members[at].queue.insert(path);
        }
    }

    pub(super) fn drain_queue(&mut self, at: usize) {
        for path in std::mem::take(&mut self.members[at].queue) {
            for action in self.plan_and_apply(at, path, PlanTrigger::Queue) {
                match action {
                    PathAction::RequestCopies(nar) => {
                        self.begin_search(at, SimulatedVersion { path, nar }, SearchGoal::Repair);
                        continue;
                    }
                    PathAction::FetchRival(nar) => {
                        self.fetch_rival(at, SimulatedVersion { path, nar })
                    }
                    PathAction::HandOver(nar) => {
                        self.begin_handover(at, SimulatedVersion { path, nar }, SearchGoal::Yield)
                    }
                    PathAction::Return => self.bring_back(at, path),
                    PathAction::Wait | PathAction::ReportUnrecorded => {}
                    PathAction::TakeSignatures(_)
                    | PathAction::Announce
                    | PathAction::Promise
                    | PathAction::RemoveRival(_)
                    | PathAction::Delete(_) => unreachable!("`carry_out` has done {action:?}"),
                    PathAction::AnnounceAttachments
                    | PathAction::FetchAttachments(_)
                    | PathAction::HandOverAttachments
                    | PathAction::DeleteAttachments => {
                        unreachable!("attachments are not simulated")
                    }
                }
                self.members[at].queue.insert(path);
            }
        }
    }

    pub(super) fn sweep_store(&mut self, at: usize, depth: SweepDepth) {
        if depth == SweepDepth::Records {
            self.members[at].expected.clear();
        }
        for SimulatedVersion { path, .. } in self.members[at].stored() {
            let member = &self.members[at];
            let row = &member.rows[&path];
            let push = (&row.record.info, row.pushed_at);
            let cache_members = self.cache_members(at, path);
            if cache_members.needs_planning(member.directory(), &member.logs.log, push, depth) {
                self.plan_changed_path(at, path, PlanTrigger::Change);
            }
        }
    }

    /// Begins the searches for the builds that need another copy.
    pub(super) fn repair(&mut self, at: usize) {
        for path in self.paths.clone() {
            if self.shortfalls(at, path).is_empty() {
                continue;
            }
            for action in self.plan_and_apply(at, path, PlanTrigger::Sweep) {
                if let PathAction::RequestCopies(nar) = action {
                    self.begin_search(at, SimulatedVersion { path, nar }, SearchGoal::Repair);
                }
            }
        }
    }

    fn fetch_rival(&mut self, at: usize, rival: SimulatedVersion) {
        if self.reply_to_request(at, at, rival, None) == KeepReply::NoCapacity {
            self.plan_and_apply(at, rival.path, PlanTrigger::NoCapacity);
        }
    }

    /// Returns the actions that need other members or time.
    fn plan_and_apply(
        &mut self,
        at: usize,
        path: SimulatedPath,
        trigger: PlanTrigger,
    ) -> Vec<PathAction> {
        let mut state = self.state(at, path, trigger);
        if let Some(mutant) = self.mutant {
            mutant.apply_mutant(&mut state);
        }
        plan(&state)
            .into_iter()
            .filter_map(|action| self.apply_action(at, path, action))
            .collect()
    }

    fn apply_action(
        &mut self,
        at: usize,
        path: SimulatedPath,
        action: PathAction,
    ) -> Option<PathAction> {
        let Some(build) = self.members[at].stored_version(path) else {
            return Some(action);
        };
        match action {
            PathAction::TakeSignatures(info) => {
                self.members[at].rows.get_mut(&path)?.record.info = *info
            }
            PathAction::Announce => return self.announce_again(at, build),
            PathAction::Promise => _ = self.promise(at, build),
            PathAction::RemoveRival(dot) => {
                self.log_step(format!("{at} removes the rival of {build}"));
                self.members[at].append(vec![Record::Remove(PathRemovalRecord {
                    dots: vec![dot],
                    reason: RemovalReason::Expired,
                })]);
            }
            PathAction::Delete(_) => {
                self.log_step(format!("{at} deletes {build}"));
                if self.deletions.is_ok() {
                    self.deletions = self.check_deletion(at, build);
                }
                self.members[at].delete(path);
            }
            PathAction::RequestCopies(_)
            | PathAction::Return
            | PathAction::FetchRival(_)
            | PathAction::HandOver(_)
            | PathAction::AnnounceAttachments
            | PathAction::FetchAttachments(_)
            | PathAction::HandOverAttachments
            | PathAction::DeleteAttachments
            | PathAction::ReportUnrecorded
            | PathAction::Wait => return Some(action),
        }
        None
    }

    /// A path whose key has ended waits, since stored paths are not signed again here.
    fn announce_again(&mut self, at: usize, build: SimulatedVersion) -> Option<PathAction> {
        let path = build.path;
        let member = &mut self.members[at];
        let mut record = member.repeat_record(path)?;
        if !member.is_signed(path, &record) {
            return Some(PathAction::Wait);
        }
        let last_push = member
            .directory()
            .last_push(&member.logs.log, path.cache, path.hash);
        record.origin = OriginalPush::Repeat(last_push.expect(IN_MEMORY).max(record.pushed_at()));
        member.announce(path, record);
        self.log_step(format!("{at} announces {build} again"));
        None
    }

    /// Attachments are not simulated.
    fn state(&self, at: usize, path: SimulatedPath, trigger: PlanTrigger) -> PathPlanInputs {
        let member = &self.members[at];
        let dots = member.directory().live_dots(path.cache, path.hash);
        let row = member.rows.get(&path);
        PathPlanInputs {
            is_cache_known: member.directory().cache(path.cache).is_some(),
            may_write: member.may_write(),
            sync_state: member.sync_state,
            is_announced: !dots.is_empty(),
            has_own_record: dots.iter().any(|dot| dot.node == member.logs.id),
            stored: row.map(|row| self.stored(at, path, row, trigger)),
            shortfalls: self.shortfalls(at, path),
            has_attachments: false,
            missing_attachments: Vec::new(),
            trigger,
        }
    }

    fn stored(
        &self,
        at: usize,
        path: SimulatedPath,
        row: &StoredPathRow,
        trigger: PlanTrigger,
    ) -> StoredPath {
        let member = &self.members[at];
        let directory = member.directory();
        let log = &member.logs.log;
        let cache_members = self.cache_members(at, path);
        let build = path.version(&row.record);
        let push = (&row.record.info, row.pushed_at);
        let status = cache_members.compare(directory, log, push, trigger.depth());
        let mismatch = status
            .expect(IN_MEMORY)
            .map(|status| self.directory_mismatch(at, build, status, trigger));
        StoredPath {
            nar: build.nar,
            // The member does not know of damage until it checks the path, and then deletes it.
            is_intact: !row.is_damaged || mismatch.is_none(),
            is_promised: member.is_promised(build),
            has_successors: cache_members.has_successors(&self.count_copies(at, build).1),
            is_unwanted: cache_members.is_unwanted(directory, log, path.hash),
            mismatch,
        }
    }

    fn directory_mismatch(
        &self,
        at: usize,
        build: SimulatedVersion,
        status: PathStatus,
        trigger: PlanTrigger,
    ) -> PathMismatch {
        let path = build.path;
        let member = &self.members[at];
        let stored = &member.rows[&path].record;
        let is_signed = member.is_signed(path, stored);
        let is_used = self.is_within_period(path, stored.used_at);
        let is_pinned = member.is_pinned(path) && !self.has_mutant(Mutant::IgnoresPins);
        match status {
            PathStatus::Alive(record) => PathMismatch::Signatures(Box::new(record.info)),
            PathStatus::Unverified => PathMismatch::Unverified,
            // Nobody takes pushes while away.
            PathStatus::Unrecorded if trigger == PlanTrigger::Rejoin => PathMismatch::Rejoined {
                origin: RejoinedPathOrigin::StoredBefore,
                is_signed,
            },
            _ if member.expected.contains(&path) => PathMismatch::AwaitsRecord,
            PathStatus::Removed => PathMismatch::Removed {
                is_needed: self.must_return(at, path),
            },
            PathStatus::Expired => PathMismatch::Expired {
                is_needed: is_pinned || (is_used && !self.has_mutant(Mutant::IgnoresReads)),
            },
            // Nobody is away for a year.
            PathStatus::Unrecorded => PathMismatch::Unrecorded {
                is_used,
                is_pinned,
                is_doubtful: false,
            },
            PathStatus::Replaced(dot, record) => {
                let cache_members = self.cache_members(at, path);
                PathMismatch::Replaced(ReplacedVersion {
                    rival: cache_members.rival(
                        member.directory(),
                        path.hash,
                        path.version(&record).nar,
                    ),
                    is_announced: member.find_version(build).is_some(),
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
    fn apply_mutant(self, state: &mut PathPlanInputs) {
        match self {
            Mutant::OnlyPusherRepairs if !state.has_own_record => state.shortfalls.clear(),
            Mutant::PrunesWhileCatchingUp => state.sync_state = LogSyncState::CaughtUp,
            _ => {}
        }
        let Some(stored) = &mut state.stored else {
            return;
        };
        stored.is_unwanted &= self != Mutant::KeepsWhatItSigns;
        let Some(difference) = &mut stored.mismatch else {
            return;
        };
        match (self, difference) {
            (Mutant::DropsLosingBuild, PathMismatch::Replaced(loser)) => {
                state.trigger = PlanTrigger::NoCapacity;
                loser.rival.has_enough_copies = true;
            }
            (Mutant::KeepsLosingBuild, PathMismatch::Replaced(loser)) => {
                loser.rival.is_in_reach = false;
            }
            (Mutant::WaitsForLostBuild, PathMismatch::Replaced(loser)) => {
                loser.rival.is_kept = true
            }
            (Mutant::DropsUnrecorded, PathMismatch::Unrecorded { .. }) => stored.is_intact = false,
            (Mutant::UndoesExpiry, PathMismatch::Expired { is_needed }) => *is_needed = true,
            _ => {}
        }
    }
}
