//! Runs sweeps, which compare the entire store with the directory, and plan each path that differs.
//!
//! Changed paths are normally queued one by one. A sweep finds the others: after a start, an eviction or damage, and
//! after too many changes to list. A sweep of depth `Store` compares which NAR each path has, and one of depth
//! `Records` their signatures too. Neither waits for another member.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::copies::SweepDepth;
use tokio::time::Instant;

use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::member::Member;
use crate::cluster::replica::change_error::LogChangeError;
use crate::directory::events::ClusterEvent;
use crate::sys::worker::CpuShare;

/// Runs the requested sweeps for the scan worker in `scans.rs`, with a rest after each to limit the CPU use.
pub(super) struct StoreSweeper {
    member: Arc<Member>,
    last_seen: Option<StoreChangeMarker>,
    last_sweep: LastSweep,
}

/// Values that reveal a change in the store. The store sends no events, so a difference here triggers a sweep.
#[derive(Clone, Copy, PartialEq, Eq)]
struct StoreChangeMarker {
    evicted_paths: u64,
    damaged_nars: u64,
    /// Whether the paths of a newly shared cache are still being announced, page by page.
    is_being_announced: bool,
}

/// The last sweep that has succeeded.
struct LastSweep {
    ended_at: Instant,
    took: Duration,
}

impl StoreSweeper {
    pub(super) fn new(member: &Arc<Member>) -> Self {
        Self {
            member: Arc::clone(member),
            last_seen: None,
            last_sweep: LastSweep::ended_now(Duration::ZERO),
        }
    }

    /// Returns the depth of the sweep that should run now, if any, and consumes the requests for it.
    pub(super) fn take_due(&mut self) -> Option<SweepDepth> {
        let queue = &self.member.context.queue;
        let state = StoreChangeMarker::read(&self.member);
        if self.last_seen.replace(state) != Some(state) {
            queue.request_sweep(SweepDepth::Store);
        }
        let depth = [SweepDepth::Records, SweepDepth::Store]
            .into_iter()
            .find(|depth| self.last_sweep.has_rested_for(*depth) && queue.take_sweep(*depth))?;
        // A `Records` sweep does the work of a `Store` sweep too, so it consumes that request as well.
        queue.take_sweep(SweepDepth::Store);
        Some(depth)
    }

    /// Runs a sweep. If it fails, it is requested again.
    pub(super) async fn run(&mut self, depth: SweepDepth) -> Result<(), LogChangeError> {
        let member = &self.member;
        let started_at = Instant::now();
        let swept = member.blocking(move |member| sweep(member, depth)).await;
        match swept {
            Ok(()) => self.last_sweep = LastSweep::ended_now(started_at.elapsed()),
            Err(_) => member.context.queue.requeue_sweep(depth),
        }
        swept
    }
}

/// Plans the paths that differ, and brings this node's promises and announcements of stored NARs in line with the
/// store. A `Records` sweep first completes the removals that have left stale records or no tombstone.
fn sweep(member: &Member, depth: SweepDepth) -> Result<(), LogChangeError> {
    if depth == SweepDepth::Records {
        member.announcer.review_removals();
    }
    let planned = member.planner.sweep(depth);
    member.context.events.send(ClusterEvent::DirectoryApplied);
    member.promises.withdraw_broken()?;
    // While a newly shared cache is announced page by page, the later pages will announce its NARs.
    if !StoreChangeMarker::read(member).is_being_announced {
        member.announcer.announce_stored_nars()?;
    }
    planned
}

impl StoreChangeMarker {
    fn read(member: &Member) -> Self {
        let store = &member.context.local.store;
        Self {
            evicted_paths: store.evicted_paths(),
            damaged_nars: store.usage().damaged_nars,
            is_being_announced: member.announcer.estimate_unpaged_paths() > 0,
        }
    }
}

impl LastSweep {
    fn ended_now(took: Duration) -> Self {
        Self {
            ended_at: Instant::now(),
            took,
        }
    }

    /// Returns whether a sweep may run. One of depth `Records` may find removals, which are urgent, so it rests less.
    fn has_rested_for(&self, depth: SweepDepth) -> bool {
        let rest = if depth == SweepDepth::Records {
            self.took
        } else {
            CpuShare::Unhurried.pause_after(self.took)
        };
        self.ended_at.elapsed() >= rest
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn removals_wait_less_for_a_sweep_than_evictions() {
        let took = Duration::from_secs(5);
        let last = LastSweep::ended_now(took);
        assert!(!last.has_rested_for(SweepDepth::Records));
        advance(took).await;
        assert!(last.has_rested_for(SweepDepth::Records));
        assert!(!last.has_rested_for(SweepDepth::Store));
        advance(CpuShare::Unhurried.pause_after(took)).await;
        assert!(last.has_rested_for(SweepDepth::Store));
    }
}
