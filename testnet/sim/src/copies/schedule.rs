//! The schedule of the copy simulation: busy periods alternate with quiet ones, after which a member may fail.

use std::time::Duration;

use attic_p2p::copies::{LAPSE_AFTER, PRESENCE_EVERY, SweepDepth};
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::RemovalReason;

use crate::copies::member::MemberRunState;
use crate::copies::path::SimulatedPath;
use crate::copies::{
    CAP, CopySimulation, FIRST_CAPPED, Invariant, InvariantResult, MEMBERS, OWNER,
};

impl CopySimulation {
    pub(super) fn run(&mut self) -> InvariantResult {
        for at in 0..MEMBERS {
            self.fetch_logs(at, OWNER);
        }
        self.converge()?;
        if self.has_references {
            return self.run_with_references();
        }
        self.push_first_closure()?;
        self.set_caps();
        for _ in 0..BUSY_TIMES {
            for _ in 0..STEPS {
                self.wait(STEP);
                if self.has_troubles && self.random.chance(0.3) {
                    self.inject_fault()?;
                } else {
                    self.step()?;
                }
                self.end_step()?;
            }
            self.run_quiet_period()?;
            if self.has_capacity() {
                self.fail_member()?;
            }
        }
        self.run_quiet_period()?;
        self.run_final_expiry()
    }

    /// No disk fills and no member leaves, so a pusher keeps the closure of its push.
    fn run_with_references(&mut self) -> InvariantResult {
        if self.random.chance(0.2) {
            self.race_return_with_forced_removal()?;
        }
        for _ in 0..BUSY_TIMES {
            for _ in 0..STEPS {
                self.wait(STEP);
                self.step_with_references()?;
                self.end_step()?;
            }
            self.run_quiet_period()?;
        }
        self.remove_everything();
        self.run_until_idle()?;
        match self
            .running()
            .into_iter()
            .find(|at| !self.members[*at].rows.is_empty())
        {
            Some(at) => Err((Invariant::UnusedPathsGo, format!("{at} still stores paths"))),
            None => Ok(()),
        }
    }

    /// Three members act on one library without hearing of each other, which random steps hardly ever arrange.
    fn race_return_with_forced_removal(&mut self) -> InvariantResult {
        let mut paths = self.paths.clone();
        paths.retain(|path| path.cache == self.caches[1]);
        let (library, old, new) = (paths[0], paths[1], paths[5]);
        self.push_with_references(OWNER, old);
        self.run_quiet_period()?;
        let running = self.running();
        let (remover, forcer) = (self.choose(&running), self.choose(&running));
        self.remove_closure(remover, old);
        self.push_with_references(OWNER, new);
        self.wait(STEP);
        self.remove(forcer, library, RemovalReason::Removed);
        self.fetch_logs(OWNER, remover);
        if self.must_return(OWNER, library) {
            self.bring_back(OWNER, library);
        }
        self.end_step()?;
        self.run_quiet_period()
    }

    /// Only the second cache has forced removals, after which a closure may be incomplete.
    fn step_with_references(&mut self) -> InvariantResult {
        let running = self.running();
        let at = self.choose(&running);
        let other = self.choose(&running);
        let path = self.paths[self.random.below(self.paths.len() as u64) as usize];
        let may_force = path.cache != self.caches[0];
        match self.random.below(100) {
            0..10 => self.push_with_references(at, path),
            10..30 => self.remove_closure(at, path),
            30..36 if may_force => self.remove(at, path, RemovalReason::Removed),
            36..38 if may_force => self.remove(at, path, RemovalReason::Quarantine),
            38..41 => self.toggle_pin_of_closure(at, path),
            41..55 => {
                self.log_step(format!("{at} fetches the logs of {other}"));
                self.fetch_logs(at, other);
            }
            55..68 => {
                self.log_step(format!("{at} hears from {other}"));
                self.gossip(at, other);
            }
            68..73 => {
                self.log_step(format!("{at} writes a checkpoint"));
                self.members[at].logs.checkpoint();
            }
            73..86 => {
                self.drain_queue(at);
                self.repair(at);
            }
            86..88 => self.lose_power(at)?,
            _ => self.advance_work()?,
        }
        Ok(())
    }

    /// A quiet time is longer than the retention period, so only pinned paths stay.
    fn run_final_expiry(&mut self) -> InvariantResult {
        if self.expiring.is_none() {
            return Ok(());
        }
        self.fetch_logs(OWNER, self.running()[1]);
        self.expire(OWNER);
        self.run_until_idle()?;
        self.check_expired()
    }

    /// Places a closure while all members are on and have room.
    fn push_first_closure(&mut self) -> InvariantResult {
        let at = self.choose(&self.running());
        let closure =
            self.push_closure(at, SimulatedPath::new(&self.credentials, self.caches[0], 2));
        self.run_until_idle()?;
        self.check_closure(&closure)
    }

    /// In one of four clusters all members are small.
    fn set_caps(&mut self) {
        let are_all_small = self.random.chance(0.25);
        for (at, member) in self.members.iter_mut().enumerate() {
            if at >= FIRST_CAPPED || are_all_small {
                member.cap = Some(CAP);
            }
        }
    }

    fn step(&mut self) -> InvariantResult {
        let running = self.running();
        let at = self.choose(&running);
        let other = self.choose(&running);
        let path = self.choose_path();
        match self.random.below(100) {
            0 => _ = self.push_closure(at, path),
            1..10 => self.push(at, path),
            10..12 => self.sign_for_job(at, path),
            12..17 => self.remove(at, path, RemovalReason::Removed),
            17..19 => self.remove(at, path, RemovalReason::Quarantine),
            19..25 => self.read(at, other, path)?,
            25..35 => {
                self.log_step(format!("{at} fetches the logs of {other}"));
                self.fetch_logs(at, other);
                self.check_fetched_logs(at, other)?;
            }
            35..45 => {
                self.log_step(format!("{at} hears from {other}"));
                self.gossip(at, other);
            }
            45..51 => {
                self.log_step(format!("{at} writes a checkpoint"));
                self.members[at].logs.checkpoint();
            }
            51..54 => self.change_key(path.cache),
            54..60 => {
                self.drain_queue(at);
                self.repair(at);
            }
            60..68 => self.hand_over(at),
            68..74 if self.members[at].cap.is_some() => {
                self.evict(at);
                self.sweep_store(at, SweepDepth::Store);
            }
            74..81 => self.start_or_stop_member(other),
            81..83 => self.lose_power(at)?,
            83 if self.random.chance(0.5) => self.stop_several(),
            83 => self.cut_power()?,
            84..86 if self.expiring.is_some() => self.expire(at),
            86..90 if self.expiring.is_some() => self.toggle_pin(at, path),
            _ => self.advance_work()?,
        }
        Ok(())
    }

    /// A step that concerns a disk, the bucket or an unattended push.
    fn inject_fault(&mut self) -> InvariantResult {
        let at = self.choose(&self.running());
        let path = self.choose_path();
        match self.random.below(100) {
            0..10 => self.fill_disk(at),
            10..15 => self.free_disk(at),
            15..35 => self.write_to_bucket(),
            35..45 => self.lose_objects(),
            45 => self.lose_bucket(),
            46..55 => self.remove(at, path, RemovalReason::Quarantine),
            55..70 => self.push(at, path),
            _ => self.push_dependency(at, path)?,
        }
        Ok(())
    }

    /// Takes some steps of the searches and copies that are under way.
    fn advance_work(&mut self) -> InvariantResult {
        for _ in 0..self.random.below(16) {
            if self.searches.is_empty() || self.random.chance(0.2) {
                let at = self.choose(&self.running());
                self.finish_fetch(at);
            } else {
                let index = self.random.below(self.searches.len() as u64);
                self.advance_search(index as usize);
            }
            self.end_step()?;
        }
        Ok(())
    }

    fn end_step(&mut self) -> InvariantResult {
        for at in self.running() {
            self.apply_changes(at);
            if self.members[at].paths_to_hand_over.is_some()
                && self.searches.iter().all(|errand| errand.at != at)
            {
                self.end_leaving(at);
            }
        }
        self.check()
    }

    /// All members come back, some only after their promises have lapsed.
    fn run_quiet_period(&mut self) -> InvariantResult {
        for at in 0..MEMBERS {
            self.free_disk(at);
            if self.members[at].state == MemberRunState::Lost {
                self.replace(at);
            }
        }
        if self.random.chance(0.3) {
            self.wait(LAPSE_AFTER + PRESENCE_EVERY);
            self.converge()?;
        }
        for at in 0..MEMBERS {
            if self.members[at].state == MemberRunState::Off {
                self.start(at);
            }
        }
        self.converge()
    }

    fn converge(&mut self) -> InvariantResult {
        self.log_step("a quiet time begins".to_owned());
        for at in self.running() {
            self.members[at].scrub();
        }
        self.wait(QUIET_STEP);
        self.run_until_idle()?;
        self.wait(QUIET_STEP);
        self.run_until_idle()?;
        self.check_settled()?;
        let moves = self.moves;
        self.wait(QUIET_STEP);
        self.run_round()?;
        if self.moves > moves {
            return Err((
                Invariant::TrafficStops,
                "a NAR moves in an idle cluster".to_owned(),
            ));
        }
        self.run_until_idle()?;
        // By now the kernel has written all back.
        for member in &mut self.members {
            member.logs.sync();
        }
        Ok(())
    }

    fn run_until_idle(&mut self) -> InvariantResult {
        for _ in 0..ROUNDS_MAX {
            let before = self.activity();
            self.run_round()?;
            if self.activity() == before {
                return Ok(());
            }
        }
        Err((
            Invariant::TrafficStops,
            "the cluster does not come to rest".to_owned(),
        ))
    }

    /// A number that grows with every copy and every segment that is written or received.
    fn activity(&self) -> u64 {
        let tips = self
            .members
            .iter()
            .flat_map(|member| member.directory().tips());
        self.moves + tips.map(|tip| tip.seq).sum::<u64>()
    }

    /// All members exchange their logs and run their jobs to the end.
    fn run_round(&mut self) -> InvariantResult {
        for at in self.running() {
            let policy = self.policy(at);
            self.members[at].send_heartbeat(policy);
            self.fetch_logs(OWNER, at);
        }
        for at in self.running() {
            self.fetch_logs(at, OWNER);
            self.drain_queue(at);
            self.repair(at);
            self.hand_over(at);
        }
        self.finish_work()
    }

    pub(super) fn finish_work(&mut self) -> InvariantResult {
        self.end_step()?;
        while !self.searches.is_empty()
            || self
                .members
                .iter()
                .any(|member| !member.fetching.is_empty())
        {
            self.advance_work()?;
        }
        Ok(())
    }

    fn wait(&mut self, time: Duration) {
        self.now = UnixTime(self.now.0 + time.as_secs());
        for member in &mut self.members {
            member.logs.now = self.now;
        }
    }

    /// Half of all steps concern the first few paths, so that they collide.
    fn choose_path(&mut self) -> SimulatedPath {
        let among = if self.random.chance(0.5) {
            3
        } else {
            self.paths.len()
        };
        self.paths[self.random.below(among as u64) as usize]
    }

    fn choose(&mut self, members: &[usize]) -> usize {
        members[self.random.below(members.len() as u64) as usize]
    }
}

const BUSY_TIMES: usize = 4;
const STEPS: usize = 100;
const STEP: Duration = Duration::from_secs(5);
const ROUNDS_MAX: usize = 20;

/// The time that passes between the rounds of a quiet time.
const QUIET_STEP: Duration = Duration::from_mins(5);
