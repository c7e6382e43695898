//! Faults in the copy simulation: members stop, lose power, run out of disk, leave or fail, and come back.

use attic_p2p::copies::{LogSyncState, SweepDepth};
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::record::{DepartureRecord, Record};

use crate::copies::member::MemberRunState;
use crate::copies::path::SimulatedPath;
use crate::copies::{CopySimulation, InvariantResult, MEMBERS, OWNER};

impl CopySimulation {
    pub(super) fn start_or_stop_member(&mut self, peer: usize) {
        let at = self.choose_other_than_owner();
        let member = &self.members[at];
        let may_leave = member.paths_to_hand_over.is_none() && self.running().len() > 3;
        match member.state {
            MemberRunState::Running if may_leave && self.random.chance(0.5) => {
                self.log_step(format!("{at} begins to leave"));
                self.begin_leaving(at);
            }
            MemberRunState::Running => self.stop(at, MemberRunState::Off),
            MemberRunState::Off => self.start(at),
            MemberRunState::Left => self.rejoin(at, peer),
            MemberRunState::Lost => self.replace(at),
        }
    }

    /// Several members go off together.
    pub(super) fn stop_several(&mut self) {
        for at in self.running() {
            if at != OWNER && self.random.chance(0.6) {
                self.stop(at, MemberRunState::Off);
            }
        }
    }

    pub(super) fn cut_power(&mut self) -> InvariantResult {
        for at in self.running() {
            self.lose_power(at)?;
        }
        Ok(())
    }

    /// A member loses unsynced segments, and starts again.
    pub(super) fn lose_power(&mut self, at: usize) -> InvariantResult {
        self.log_step(format!("{at} loses power"));
        self.stop(at, MemberRunState::Off);
        self.members[at]
            .logs
            .lose_power(&self.credentials, &mut self.random);
        self.check_disk(at)?;
        self.start(at);
        Ok(())
    }

    /// Leaves only the reserve for the member's own log.
    pub(super) fn fill_disk(&mut self, at: usize) {
        if at != OWNER {
            self.log_step(format!("the disk of {at} is full"));
            self.members[at].logs.log.disk.is_at_reserve = true;
        }
    }

    pub(super) fn free_disk(&mut self, at: usize) {
        if self.members[at].has_full_disk() {
            self.log_step(format!("the disk of {at} has room again"));
            self.members[at].logs.log.disk.is_at_reserve = false;
        }
    }

    /// A member stays if a path has found no successor.
    pub(super) fn end_leaving(&mut self, at: usize) {
        if self.members[at]
            .paths_to_hand_over
            .take()
            .is_some_and(|duties| duties.is_empty())
        {
            self.fetch_logs(at, OWNER);
            self.members[at].append(vec![Record::Left(DepartureRecord { at: self.now })]);
            self.fetch_logs(OWNER, at);
            self.stop(at, MemberRunState::Left);
        }
    }

    fn stop(&mut self, at: usize, state: MemberRunState) {
        self.log_step(format!("{at} is {state:?}"));
        self.searches.retain(|errand| errand.at != at);
        let member = &mut self.members[at];
        if member.logs.log.has_unwritten() {
            member.logs.reload(&self.credentials);
        }
        member.state = state;
        member.paths_to_hand_over = None;
        member.handovers.clear();
        member.fetching.clear();
        member.queue.clear();
        member.expected.clear();
        member.sync_state = LogSyncState::Unconfirmed;
    }

    pub(super) fn start(&mut self, at: usize) {
        self.log_step(format!("{at} starts"));
        self.members[at].state = MemberRunState::Running;
        self.sweep_store(at, SweepDepth::Store);
    }

    /// A member that has left comes back, catches up with `from`, and reconciles its store.
    fn rejoin(&mut self, at: usize, from: usize) {
        let is_reader = self.random.chance(0.5);
        let (role, scopes) = if is_reader {
            ("reader", Scopes::read_all())
        } else {
            ("writer", Scopes::all())
        };
        self.log_step(format!("{at} rejoins through {from} as a {role}"));
        let logs = &mut self.members[at].logs;
        let mut holder = logs.certificate.value().subject();
        holder.scopes = scopes;
        logs.renew(holder, &self.credentials);
        self.fetch_logs(at, from);
        self.members[at].state = MemberRunState::Running;
        self.reconcile(at);
    }

    /// Revokes a lost member, and has a new one of its kind join.
    pub(super) fn replace(&mut self, at: usize) {
        self.log_step(format!("{at} is revoked and replaced"));
        let lost = self.members[at].logs.id;
        let revocation = self
            .credentials
            .revocation(lost, self.members[OWNER].directory().seq(lost));
        self.members[OWNER].append(vec![Record::Revoke(revocation)]);
        let mut member = self.new_member();
        member.cap = self.members[at].cap;
        member.policy = self.members[at].policy;
        member.send_heartbeat(self.policy(at));
        self.members[at] = member;
        self.fetch_logs(at, OWNER);
    }

    /// Loses a member, or damages all that it stores.
    pub(super) fn fail_member(&mut self) -> InvariantResult {
        let at = self.choose_other_than_owner();
        if self.members[at].state != MemberRunState::Running {
            return Ok(());
        }
        if self.random.chance(0.5) {
            self.lose_member(at)?;
        } else {
            self.log_step(format!("the store of {at} is damaged"));
            for row in self.members[at].rows.values_mut() {
                row.is_damaged = true;
            }
        }
        Ok(())
    }

    /// A member is lost just after a push, whose copy is made before gossip has spread its record.
    fn lose_member(&mut self, at: usize) -> InvariantResult {
        let path = SimulatedPath::new(&self.credentials, self.caches[0], self.paths.len());
        self.paths.push(path);
        self.push(at, path);
        self.repair(at);
        self.finish_work()?;
        self.stop(at, MemberRunState::Lost);
        self.members[at].rows.clear();
        // Only a writer can give the cluster the record again.
        if !self
            .members
            .iter()
            .any(|member| member.keeps(path) && member.may_write())
        {
            self.history.alive.remove(&path);
        }
        // A member looks for missing records when it starts.
        self.cut_power()?;
        for at in self.running() {
            self.fetch_logs(at, OWNER);
            self.fetch_logs(OWNER, at);
        }
        Ok(())
    }

    fn choose_other_than_owner(&mut self) -> usize {
        OWNER + 1 + self.random.below(MEMBERS as u64 - 1) as usize
    }
}
