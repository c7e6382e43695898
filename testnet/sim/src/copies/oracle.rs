//! The invariant checks of the copy simulation. They rely on what clients were told, never on a member's decision.

use attic_p2p::copies::LogSyncState;
use attic_p2p::log::LogStore;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::CopyPolicy;

use crate::copies::history::has_seen;
use crate::copies::member::{MemberRunState, SimulatedMember};
use crate::copies::path::{SimulatedPath, SimulatedVersion};
use crate::copies::{CopySimulation, Invariant, InvariantResult, OWNER, REPLICAS};

impl CopySimulation {
    /// What holds after every step.
    pub(super) fn check(&self) -> InvariantResult {
        self.deletions.clone()?;
        for path in &self.history.alive {
            let mut members = self.members.iter();
            if !members
                .any(|member| member.state != MemberRunState::Left && member.has_intact(*path))
                && !self.bucket.iter().any(|build| build.path == *path)
            {
                return Err((Invariant::NothingIsLost, format!("no member stores {path}")));
            }
        }
        for at in self.running() {
            self.check_removals(at)?;
        }
        Ok(())
    }

    /// What holds after a quiet time, in which every member runs or has lapsed.
    pub(super) fn check_settled(&self) -> InvariantResult {
        for at in self.running() {
            self.check_removals(at)?;
        }
        let is_anyone_absent = self
            .members
            .iter()
            .any(|member| member.state == MemberRunState::Off);
        if self.has_references && !is_anyone_absent {
            self.check_references()?;
        }
        for &path in &self.paths {
            let is_due = self.history.alive.contains(&path) && !is_anyone_absent;
            match self.members[OWNER].winner(path) {
                None if is_due => {
                    return Err((Invariant::NothingIsLost, format!("{path} is not found")));
                }
                None => {}
                Some(winner) => {
                    if is_due && self.has_capacity() {
                        self.check_one_version(winner)?;
                    }
                    self.check_copies(winner)?;
                }
            }
        }
        Ok(())
    }

    fn check_references(&self) -> InvariantResult {
        let history = &self.history;
        let is_found = |path: SimulatedPath| self.members[OWNER].winner(path).is_some();
        if let Some(path) = history.forced.iter().find(|path| is_found(**path)) {
            return Err((Invariant::ForcedRemovalsLast, format!("{path} is back")));
        }
        let mut needed = self.paths.clone();
        needed.retain(|path| history.has_standing_push(*path));
        needed.extend(history.pins.iter().map(|(_, path)| *path));
        while let Some(path) = needed.pop() {
            if history.ever_forced.contains(&path) {
                continue;
            }
            if !is_found(path) {
                return Err((Invariant::ClosuresSurvive, format!("{path} is needed")));
            }
            needed.extend(self.references(path));
        }
        Ok(())
    }

    pub(super) fn check_may_serve(&self, at: usize, build: SimulatedVersion) -> InvariantResult {
        let logs = &self.members[at].logs;
        if self.history.is_quarantined_for(build, logs) {
            return Err((Invariant::QuarantineWins, format!("{at} serves {build}")));
        }
        if self.history.is_removed_for(build.path, logs) {
            return Err((Invariant::NothingComesBack, format!("{at} serves {build}")));
        }
        Ok(())
    }

    /// Checks the rules that hold when `at` has fetched the logs of `from`.
    pub(super) fn check_fetched_logs(&self, at: usize, from: usize) -> InvariantResult {
        let member = &self.members[at];
        for &path in &self.paths {
            if member.has_full_disk()
                && self.history.is_removed_for(path, &self.members[from].logs)
                && member.find(path).is_some()
            {
                return Err((Invariant::NewsArrives, format!("{at} still serves {path}")));
            }
        }
        Ok(())
    }

    /// Checks the rules that hold when a member pushes a build unattended.
    pub(super) fn check_unattended(
        &self,
        at: usize,
        build: SimulatedVersion,
        built_at: UnixTime,
    ) -> InvariantResult {
        let logs = &self.members[at].logs;
        if self.history.is_quarantined_for(build, logs)
            && self
                .history
                .has_quarantine_since(build.path, built_at, logs)
        {
            return Err((
                Invariant::QuarantineLasts,
                format!("{at} brings {build} back"),
            ));
        }
        Ok(())
    }

    /// Checks the rules that hold when a member deletes a build to follow the directory.
    pub(super) fn check_deletion(&self, at: usize, build: SimulatedVersion) -> InvariantResult {
        let member = &self.members[at];
        let path = build.path;
        let mut others = self
            .members
            .iter()
            .filter(|other| other.logs.id != member.logs.id);
        // With room, it can fetch the other build first.
        let is_replaced = member.cap.is_some()
            && member.winner(path).is_some()
            && others.any(|other| other.keeps(path));
        let has_reason = is_replaced || self.history.ever_removed.contains(&path);
        let is_needed = self.is_within_period(path, member.rows[&path].record.used_at)
            || self.history.pins.contains(&(member.logs.id, path));
        let has_expired = self.history.ever_expired.contains(&path);
        if member.keeps(path) && member.may_write() && has_expired && is_needed && !has_reason {
            return Err((
                Invariant::UsesOutliveExpiry,
                format!("{at} deletes {build}"),
            ));
        }
        let has_reason = has_reason || has_expired || !is_needed;
        if member.keeps(path) && (!has_reason || member.sync_state == LogSyncState::CatchingUp) {
            return Err((Invariant::PromisesAreKept, format!("{at} deletes {build}")));
        }
        Ok(())
    }

    /// Checks the state after an expiry, when no path has been used for a whole period.
    pub(super) fn check_expired(&self) -> InvariantResult {
        for &path in &self.paths {
            let is_pinned = self.history.pins.iter().any(|(_, pinned)| *pinned == path);
            if self.expiring == Some(path.cache)
                && !is_pinned
                && self.count_running(|member| member.keeps(path)) > 0
            {
                return Err((Invariant::UnusedPathsGo, format!("{path} is still kept")));
            }
        }
        Ok(())
    }

    /// What holds after a loss of power.
    pub(super) fn check_disk(&self, at: usize) -> InvariantResult {
        let logs = &self.members[at].logs;
        if logs.directory.seq(logs.id) < logs.log.last_seq(logs.id) {
            return Err((
                Invariant::RecordsAreOnDisk,
                format!("the log of {at} waits for lost segments"),
            ));
        }
        let mut taken_over = self.history.taken_over.get(&logs.id).into_iter().flatten();
        if !taken_over.all(|segment| has_seen(logs, *segment)) {
            return Err((
                Invariant::RecordsAreOnDisk,
                format!("{at} has lost the record of a handover"),
            ));
        }
        Ok(())
    }

    /// What holds for a closure that one member has pushed into a cluster with room.
    pub(super) fn check_closure(&self, closure: &[SimulatedPath]) -> InvariantResult {
        for (at, member) in self.members.iter().enumerate() {
            let stored = closure
                .iter()
                .filter(|path| member.has_intact(**path))
                .count();
            if stored > 0 && stored < closure.len() {
                return Err((
                    Invariant::ClosuresStayWhole,
                    format!("{at} has only {stored} paths of the closure"),
                ));
            }
        }
        Ok(())
    }

    /// Whether the running members have room for all copies.
    pub(super) fn has_capacity(&self) -> bool {
        self.count_running(|member| member.cap.is_none() && member.policy != CopyPolicy::Own)
            >= REPLICAS
    }

    /// A signer needs members with room for all copies, and a writer among them. And only its record tells that the push
    /// was not its own, so it also keeps a path that was removed and pushed again meanwhile.
    fn may_keep_signed(&self, member: &SimulatedMember, path: SimulatedPath) -> bool {
        member.signed_paths.contains(&path)
            && (!self.has_capacity() || member.own_record(path).is_none())
    }

    fn check_one_version(&self, winner: SimulatedVersion) -> InvariantResult {
        for at in self.running() {
            if let Some(build) = self.members[at].stored_version(winner.path)
                && build != winner
            {
                return Err((
                    Invariant::BuildsSettle,
                    format!("{at} stores {build}, and not {winner}"),
                ));
            }
        }
        Ok(())
    }

    fn check_copies(&self, build: SimulatedVersion) -> InvariantResult {
        let path = build.path;
        if self.count_running(|member| member.stored_version(path) == Some(build)) == 0 {
            return Ok(());
        }
        let keepers = self.count_running(|member| member.keeps(path));
        if self.has_capacity() && keepers < REPLICAS {
            return Err((
                Invariant::CopiesAreMade,
                format!("{keepers} members keep {path}"),
            ));
        }
        for at in self.running() {
            let member = &self.members[at];
            let is_followed = match member.policy {
                CopyPolicy::All => member.keeps(path) || member.cap.is_some(),
                CopyPolicy::Own => {
                    !member.keeps(path)
                        || member.own_paths.contains(&path)
                        || self.may_keep_signed(member, path)
                }
                CopyPolicy::Some => true,
            };
            if !is_followed {
                return Err((
                    Invariant::PoliciesAreFollowed,
                    format!("{at} breaks {:?} for {path}", member.policy),
                ));
            }
        }
        Ok(())
    }

    fn check_removals(&self, at: usize) -> InvariantResult {
        let member = &self.members[at];
        for &path in &self.paths {
            for build in member.announced(path) {
                // In this order, since a look-up checks a signature.
                if let Err(fault) = self.check_may_serve(at, build)
                    && member.find_version(build).is_some()
                {
                    return Err(fault);
                }
            }
            if let Some(build) = member.stored_version(path)
                && member.sync_state != LogSyncState::CatchingUp
                // It may be about to return.
                && !(self.history.ever_unneeded.contains(&path) && member.queue.contains(&path))
            {
                self.check_may_serve(at, build)?;
            }
        }
        Ok(())
    }

    fn count_running(&self, counts: impl Fn(&SimulatedMember) -> bool) -> usize {
        self.members
            .iter()
            .filter(|member| member.state == MemberRunState::Running && counts(member))
            .count()
    }
}
