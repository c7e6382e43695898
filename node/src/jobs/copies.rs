//! The background jobs that give each path enough copies, and hand paths over when this node is full or leaves.
//!
//! [`attic_p2p::copies::plan()`] decides what happens to a path. `queue_worker` runs it on the queue of changed paths.
//! `sweep` finds the other paths that differ from the directory, and `monitor` those with too few copies. `requester`
//! requests copies from members, and `responder` replies to such requests.

use std::sync::Arc;

use crate::cluster::paths::planner::PathPlanner;
use crate::cluster::tasks::ClusterTasks;
use crate::jobs::copies::attachments::AttachmentCopier;
use crate::jobs::copies::census::Census;
use crate::jobs::copies::follow::PathFollower;
use crate::jobs::copies::handover::HandoverJob;
use crate::jobs::copies::promiser::Promiser;
use crate::jobs::copies::pulled::PulledPaths;
use crate::jobs::copies::repair::Repair;
use crate::jobs::copies::scans::Scans;

mod ask;
pub(crate) mod attachments;
mod census;
mod follow;
mod handover;
pub(crate) mod leave;
pub(crate) mod lost;
pub(crate) mod promiser;
pub(crate) mod pulled;
pub(crate) mod repair;
mod scans;
mod schedule;
pub(crate) mod shortfalls;
mod sweep;

pub(crate) fn start(
    tasks: &ClusterTasks,
    promiser: &Arc<Promiser>,
    copier: &Arc<AttachmentCopier>,
    planner: &Arc<PathPlanner>,
) {
    tasks.start_worker(PathFollower::new(planner, promiser, copier));
    let census = Census::new(Repair::new(planner, promiser), tasks);
    tasks.start_worker(Scans::new(planner, census));
    if promiser.context.local.store.usage().size_cap.is_some() {
        tasks.start_worker(HandoverJob::new(planner, promiser));
    }
    if promiser.promises.is_temporary {
        tasks.start_worker(PulledPaths::new(planner));
    }
}
