//! Runs the periodic scans of all paths. The [`StoreSweeper`] finds stored paths that differ from the directory, and
//! the [`ReplicationMonitor`] finds paths with too few copies.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::copies::SweepDepth;

use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::member::Member;
use crate::cluster::replica::change_error::LogChangeError;
use crate::jobs::copies::monitor::ReplicationMonitor;
use crate::jobs::copies::schedule::RepairSchedule;
use crate::jobs::copies::sweep::StoreSweeper;
use crate::sys::clock::until_next_second;
use crate::sys::worker::Worker;

/// The worker that runs both scans in turn, so that only one runs at a time.
pub(super) struct PathScanWorker {
    member: Arc<Member>,
    sweeper: StoreSweeper,
    monitor: ReplicationMonitor,
    /// Whether the first step has run. That step waits until this node's queued records are written, and completes the
    /// removals that have left stale records or no tombstone.
    has_started: bool,
}

impl PathScanWorker {
    pub(super) fn new(member: &Arc<Member>, monitor: ReplicationMonitor) -> Self {
        Self {
            member: Arc::clone(member),
            sweeper: StoreSweeper::new(member),
            monitor,
            has_started: false,
        }
    }
}

impl Worker for PathScanWorker {
    type Error = LogChangeError;

    fn name(&self) -> &'static str {
        "sweeper of paths"
    }

    async fn step(&mut self) -> Result<Duration, LogChangeError> {
        if !self.has_started {
            let member = &self.member;
            member.context.log.written().await;
            let reviewed = member.blocking(|member| member.announcer.review_removals());
            reviewed.await;
            self.monitor.schedule = RepairSchedule::new();
            self.has_started = true;
        }
        let mut swept = Ok(());
        if let Some(depth) = self.sweeper.take_due() {
            swept = self.sweeper.run(depth).await;
            // A `Records` sweep, the most thorough kind, follows changes that may have left paths with too few copies.
            if depth == SweepDepth::Records {
                self.monitor.schedule.bring_forward();
            }
        }
        self.monitor.run_if_due().await;
        swept.map(|()| until_next_second().min(self.monitor.schedule.until_count()))
    }

    async fn woken(&mut self) {
        tokio::select! {
            () = self.member.context.queue.sweep_requested.notified() => {}
            () = self.monitor.wait_for_change() => {}
        }
    }
}
