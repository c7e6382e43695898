//! Counts the paths that have too few copies, for example after a member has gone, and starts their [`CopyRepair`].
//!
//! The counts are shown by `status`. The repair runs as a separate task, so that a long one delays neither a removal
//! nor the copy of a new push. The [`RepairSchedule`] says when each is due.

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_p2p::copies::SweepDepth;
use attic_p2p::directory::Directory;
use attic_p2p::ids::NodeId;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::cluster::directory::events::{ClusterEvent, EventSubscription};
use crate::cluster::paths::promises::Promises;
use crate::cluster::replica::writer::HasLogWriter;
use crate::cluster::tasks::ClusterTasks;
use crate::jobs::copies::lost::count_lost;
use crate::jobs::copies::repair::{Outcome, Repair};
use crate::jobs::copies::schedule::Schedule;
use crate::jobs::copies::shortfalls::{ByCache, find_shortfalls};

/// Runs the counts and repairs for the scan worker in `scans.rs`. At most one repair runs at a time.
pub(super) struct Census {
    pub(super) schedule: Schedule,
    promises: Arc<Promises>,
    repair: Repair,
    tasks: ClusterTasks,
    peers_changed: EventSubscription,
    copies_changed: EventSubscription,
    running_repair: Option<oneshot::Receiver<Outcome>>,
}

impl Census {
    pub(super) fn new(repair: Repair, tasks: &ClusterTasks) -> Census {
        let events = &repair.planner.context.events;
        Census {
            schedule: Schedule::new(),
            promises: Arc::clone(&repair.planner.promises),
            tasks: tasks.clone(),
            peers_changed: events.subscribe(ClusterEvent::PeersChanged),
            copies_changed: events.subscribe(ClusterEvent::CopiesChanged),
            running_repair: None,
            repair,
        }
    }

    pub(super) async fn run_if_due(&mut self) {
        let members = self.promises.context.view.with_directory(lasting_members);
        self.schedule.set_members(members);
        let is_repairing = self.running_repair.is_some();
        if is_repairing {
            self.schedule.count_for_progress();
        } else if self.promises.queue.take_sweep(SweepDepth::Copies) {
            self.schedule.bring_forward();
        }
        if !self.schedule.until_count().is_zero() {
            return;
        }
        let due = self.count().await;
        if due.is_empty() || is_repairing {
            return;
        }
        if self.schedule.is_repair_due() {
            self.start_repair(due);
        } else {
            self.schedule.count_before_repair();
        }
    }

    /// Waits for an event that changes the schedule. This is cancel safe.
    pub(super) async fn changed(&mut self) {
        // Events during a repair are handled after it, because the repair has missed them for some paths.
        if let Some(running) = &mut self.running_repair {
            let outcome = running.await.unwrap_or_default();
            self.running_repair = None;
            self.promises.shortage.set_stuck(outcome.stuck);
            self.schedule.after_repair(&outcome);
        } else {
            tokio::select! {
                () = self.peers_changed.next() => {}
                () = self.copies_changed.next() => {}
            }
            self.schedule.after_change();
        }
    }

    /// Updates the counts, and returns the paths to repair. An administrator also counts the paths without any copy.
    async fn count(&mut self) -> ByCache {
        let promises = &self.promises;
        let begun = Instant::now();
        let found = promises.blocking(find_shortfalls).await;
        promises
            .shortage
            .set_under_replicated(found.lacking, found.missed);
        promises.shortage.set_uncopied(found.sole);
        self.schedule.after_count(begun.elapsed());
        let is_admin = promises.writer.keys.members.is_admin();
        if is_admin && self.schedule.has_rested_for_losses() {
            let begun = Instant::now();
            promises.blocking(count_lost).await;
            self.schedule.after_losses(begun.elapsed());
        }
        found.due
    }

    fn start_repair(&mut self, paths: ByCache) {
        let (done, outcome) = oneshot::channel();
        let repair = self.repair.clone();
        self.tasks.spawn(async move {
            // The node may be stopping.
            let _ = done.send(repair.run(paths).await);
        });
        self.running_repair = Some(outcome);
    }
}

/// The members that have announced that they are not CI jobs.
fn lasting_members(directory: &Directory) -> BTreeSet<NodeId> {
    directory
        .current_members()
        .map(|member| member.node)
        .filter(|node| {
            directory
                .presence(*node)
                .is_some_and(|presence| !presence.is_temporary)
        })
        .collect()
}
