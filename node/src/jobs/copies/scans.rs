//! Runs the periodic scans of all paths: the [`StoreSweeper`] finds paths that differ from the directory, and the
//! [`ReplicationMonitor`] finds paths with too few copies.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::copies::SweepDepth;

use crate::cluster::paths::announce::PathAnnouncer;
use crate::cluster::paths::planner::PathPlanner;
use crate::cluster::replica::change_error::ShareError;
use crate::cluster::replica::writer::HasLogWriter;
use crate::jobs::copies::census::Census;
use crate::jobs::copies::schedule::Schedule;
use crate::jobs::copies::sweep::Sweeper;
use crate::sys::clock::until_next_second;
use crate::sys::worker::Worker;

/// The worker that runs both scans in turn, so that only one runs at a time.
pub(super) struct Scans {
    planner: Arc<PathPlanner>,
    sweeper: Sweeper,
    census: Census,
    /// This is false until the log is writable.
    has_begun: bool,
}

impl Scans {
    pub(super) fn new(planner: &Arc<PathPlanner>, census: Census) -> Scans {
        Scans {
            planner: Arc::clone(planner),
            sweeper: Sweeper::new(planner),
            census,
            has_begun: false,
        }
    }
}

impl Worker for Scans {
    type Error = ShareError;

    fn name(&self) -> &'static str {
        "sweeper of paths"
    }

    async fn step(&mut self) -> Result<Duration, ShareError> {
        if !self.has_begun {
            let announcer = &self.planner.announcer;
            announcer.writer.written().await;
            announcer.blocking(PathAnnouncer::review_removals).await;
            self.census.schedule = Schedule::new();
            self.has_begun = true;
        }
        let mut swept = Ok(());
        if let Some(depth) = self.sweeper.take_due() {
            swept = self.sweeper.run(depth).await;
            if depth == SweepDepth::Records {
                self.census.schedule.bring_forward();
            }
        }
        self.census.run_if_due().await;
        swept.map(|()| until_next_second().min(self.census.schedule.until_count()))
    }

    async fn woken(&mut self) {
        tokio::select! {
            () = self.planner.promises.queue.sweep_requested.notified() => {}
            () = self.census.changed() => {}
        }
    }
}
