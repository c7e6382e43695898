//! Schedules the counts of paths with too few copies, and their repairs. Both scan all paths, so they are followed by a
//! rest that grows with the time that they took. While no member accepts the missing copies, repairs become rare.

use std::collections::BTreeSet;
use std::time::Duration;

use attic_p2p::ids::NodeId;
use attic_store::Backoff;
use tokio::time::Instant;

use crate::jobs::copies::repair::RepairResult;
use crate::sys::worker::CpuShare;

/// The deadlines of the replication monitor. It does no I/O: the monitor reports each event to it.
pub(super) struct RepairSchedule {
    count_at: Instant,
    repair_at: Instant,
    /// The end of the rest. A change cannot move the count or the repair before this time.
    rest_ends_at: Instant,
    /// The time of the next count during a repair. Such a count only shows progress, and must not slow the copies.
    progress_at: Instant,
    /// The earliest time of the next count of paths without any copy. It is never urgent, and gets 1/200 of the time.
    loss_count_at: Instant,
    /// The number of consecutive repairs that have achieved nothing. Each doubles the backoff. It starts at one.
    failures: u32,
    members: BTreeSet<NodeId>,
    /// Rests are short until this time, because a new member may be waiting for its first copies.
    hurried_until: Instant,
}

impl RepairSchedule {
    pub(super) fn new() -> Self {
        let settled_at = Instant::now() + SETTLE_DELAY;
        Self {
            count_at: settled_at,
            repair_at: settled_at,
            rest_ends_at: settled_at,
            progress_at: settled_at,
            loss_count_at: settled_at,
            failures: 1,
            members: BTreeSet::new(),
            hurried_until: Instant::now(),
        }
    }

    pub(super) fn until_count(&self) -> Duration {
        self.count_at.duration_since(Instant::now())
    }

    pub(super) fn is_repair_due(&self) -> bool {
        Instant::now() >= self.repair_at
    }

    fn earliest_start(&self) -> Instant {
        self.rest_ends_at.max(Instant::now() + SETTLE_DELAY)
    }

    /// Schedules a count and a repair as early as the rest allows.
    pub(super) fn bring_forward(&mut self) {
        let soon = self.earliest_start();
        self.repair_at = self.repair_at.min(soon);
        self.count_at = self.count_at.min(soon);
    }

    /// Resets the backoff, because a change of peers or copies may let a failing repair succeed.
    pub(super) fn after_change(&mut self) {
        self.failures = 0;
        self.bring_forward();
    }

    /// Updates the members that may keep copies. A new member ends the rest.
    pub(super) fn set_members(&mut self, members: BTreeSet<NodeId>) {
        if !members.is_subset(&self.members) {
            self.rest_ends_at = Instant::now();
            self.hurried_until = Instant::now() + HURRIED_FOR;
            self.bring_forward();
        }
        self.members = members;
    }

    /// Rests so long that the work is only `share` of the time (`Awaited` 10 %, `Unhurried` 5 %), or half if hurried.
    fn extend_rest(&mut self, share: CpuShare, took: Duration) {
        let now = Instant::now();
        let rest = if now < self.hurried_until {
            took
        } else {
            share.pause_after(took)
        };
        self.rest_ends_at = self.rest_ends_at.max(now + rest);
    }

    /// Schedules the next counts, so that progress counts take at most 1/200 of the time, and routine ones 1/1000.
    pub(super) fn after_count(&mut self, took: Duration) {
        let now = Instant::now();
        self.extend_rest(CpuShare::Unhurried, took);
        self.progress_at = now + SETTLE_DELAY.max(took * 200);
        self.count_at = now + COUNT_INTERVAL.max(took * 1000);
    }

    pub(super) fn is_loss_count_due(&self) -> bool {
        Instant::now() >= self.loss_count_at
    }

    pub(super) fn after_loss_count(&mut self, took: Duration) {
        self.loss_count_at = Instant::now() + took * 200;
    }

    /// Moves the next count forward to the time of the next repair, because a repair starts only after a count.
    pub(super) fn schedule_count_before_repair(&mut self) {
        self.count_at = self.count_at.min(self.repair_at.max(self.rest_ends_at));
    }

    pub(super) fn schedule_progress_count(&mut self) {
        self.count_at = self.count_at.min(self.progress_at);
    }

    /// Schedules the next repair: soon if a member is fetching any path (`is_in_transfer`), and else with backoff.
    pub(super) fn after_repair(&mut self, result: &RepairResult) {
        self.count_at = self.count_at.min(self.earliest_start());
        if result.is_in_transfer {
            self.repair_at = Instant::now() + SETTLE_DELAY;
            self.failures = 0;
        } else {
            self.repair_at = Instant::now() + RETRY.pause(self.failures);
            self.failures = self.failures.saturating_add(1);
            self.extend_rest(CpuShare::Awaited, result.took);
        }
    }
}

/// This delay gives copies time to arrive, and a new member time to fetch the cluster's state.
const SETTLE_DELAY: Duration = Duration::from_secs(1);
const HURRIED_FOR: Duration = Duration::from_secs(60);
/// The backoff between repairs that achieve nothing.
const RETRY: Backoff = Backoff {
    first: Duration::from_secs(4),
    max: Duration::from_mins(5),
};
/// Counts run this often even without events, since the copies of a long-absent member expire without any event.
const COUNT_INTERVAL: Duration = Duration::from_secs(20);

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn futile_repairs_become_rare_until_something_changes() {
        let mut schedule = RepairSchedule::new();
        for _ in 0..10 {
            schedule.after_repair(&RepairResult::default());
        }
        advance(RETRY.max / 2).await;
        assert!(!schedule.is_repair_due());
        schedule.after_change();
        advance(SETTLE_DELAY).await;
        assert!(schedule.is_repair_due());
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_new_member_ends_the_rest_after_a_long_count() {
        let members = |count| (0..count).map(|id| NodeId::from_bytes([id; 32])).collect();
        let took = Duration::from_secs(3);
        let mut schedule = RepairSchedule::new();
        schedule.set_members(members(1));
        advance(HURRIED_FOR).await;
        schedule.after_count(took);
        schedule.set_members(members(1));
        schedule.after_change();
        assert_eq!(
            schedule.until_count(),
            CpuShare::Unhurried.pause_after(took)
        );

        schedule.set_members(members(2));
        assert_eq!(schedule.until_count(), SETTLE_DELAY);
        schedule.after_count(took);
        schedule.schedule_count_before_repair();
        assert_eq!(schedule.until_count(), took);
    }
}
