//! Counts the paths that have too few copies, for example after a member has gone, and starts their [`CopyRepairer`].
//!
//! `status` shows the counts (`shortage`). The repair runs as a separate task, so that a long one delays neither a
//! removal nor the copy of a new push.

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_p2p::copies::SweepDepth;
use attic_p2p::directory::Directory;
use attic_p2p::ids::NodeId;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::member::Member;
use crate::directory::events::{ClusterEvent, EventSubscription};
use crate::jobs::copies::lost::count_lost;
use crate::jobs::copies::repair::{CopyRepairer, RepairResult};
use crate::jobs::copies::responder::PromiseResponder;
use crate::jobs::copies::schedule::RepairSchedule;
use crate::jobs::copies::shortfalls::{PathsByCache, find_shortfalls};

/// Runs the counts and repairs for the scan worker in `scans.rs`. At most one repair runs at a time.
pub(super) struct ReplicationMonitor {
    member: Arc<Member>,
    pub(super) schedule: RepairSchedule,
    repair: CopyRepairer,
    peers_changed: EventSubscription,
    copies_changed: EventSubscription,
    running_repair: Option<oneshot::Receiver<RepairResult>>,
}

impl ReplicationMonitor {
    pub(super) fn new(member: &Arc<Member>, responder: &Arc<PromiseResponder>) -> Self {
        let events = &member.context.events;
        Self {
            schedule: RepairSchedule::new(),
            member: Arc::clone(member),
            peers_changed: events.subscribe(ClusterEvent::PeersChanged),
            copies_changed: events.subscribe(ClusterEvent::CopiesChanged),
            running_repair: None,
            repair: CopyRepairer::new(member, responder),
        }
    }

    /// Counts if that is due, and then starts a repair if one is needed and due. During a repair, counts only show its
    /// progress. Other jobs can request an early count and repair with a `Copies` sweep.
    pub(super) async fn run_if_due(&mut self) {
        let members = lasting_members(&self.member.context.view.directory());
        self.schedule.set_members(members);
        let is_repairing = self.running_repair.is_some();
        if is_repairing {
            self.schedule.schedule_progress_count();
        } else if self.member.context.queue.take_sweep(SweepDepth::Copies) {
            self.schedule.bring_forward();
        }
        if !self.schedule.until_count().is_zero() {
            return;
        }
        let to_repair = self.count().await;
        if to_repair.is_empty() || is_repairing {
            return;
        }
        if self.schedule.is_repair_due() {
            self.start_repair(to_repair);
        } else {
            // A repair starts only after a count, so there must be another count when the repair becomes due.
            self.schedule.schedule_count_before_repair();
        }
    }

    /// Waits for an event that changes the schedule. Records the paths that a repair left short (`stuck`). Cancel safe.
    pub(super) async fn wait_for_change(&mut self) {
        // Events during a repair are handled after it, because the repair has missed them for some paths.
        if let Some(running) = &mut self.running_repair {
            let result = running.await.unwrap_or_default();
            self.running_repair = None;
            self.member.shortage.set_stuck(result.stuck);
            self.schedule.after_repair(&result);
        } else {
            tokio::select! {
                () = self.peers_changed.next() => {}
                () = self.copies_changed.next() => {}
            }
            self.schedule.after_change();
        }
    }

    /// Updates the counts, and returns the paths to repair. An administrator also counts the paths without any copy.
    async fn count(&mut self) -> PathsByCache {
        let member = &self.member;
        let started_at = Instant::now();
        let found = member.blocking(find_shortfalls).await;
        let shortage = &member.shortage;
        shortage.set_under_replicated(found.under_replicated, found.not_kept);
        shortage.set_uncopied(found.uncopied);
        self.schedule.after_count(started_at.elapsed());
        let is_admin = member.context.members.is_admin();
        if is_admin && self.schedule.is_loss_count_due() {
            let started_at = Instant::now();
            member.blocking(count_lost).await;
            self.schedule.after_loss_count(started_at.elapsed());
        }
        found.due
    }

    fn start_repair(&mut self, paths: PathsByCache) {
        let (done, result) = oneshot::channel();
        let repair = self.repair.clone();
        self.member.context.tasks.spawn(async move {
            // Nobody receives the result if the node is stopping.
            let _ = done.send(repair.run(paths).await);
        });
        self.running_repair = Some(result);
    }
}

/// Returns the members that can keep copies: those whose own record (`presence`) says that they are not CI jobs.
fn lasting_members(directory: &Directory) -> BTreeSet<NodeId> {
    directory
        .current_members()
        .map(|member| member.node)
        .filter(|node| {
            let presence = directory.presence(*node);
            presence.is_some_and(|presence| !presence.is_temporary)
        })
        .collect()
}
