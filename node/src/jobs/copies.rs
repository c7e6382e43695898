//! The background jobs that give each path enough copies, and hand paths over when this node is full or leaves.
//!
//! A copy counts once a member has promised to keep it.
//!
//! - `queue_worker` executes what [`attic_p2p::copies::plan()`] decides for each changed path.
//! - `scans` runs `sweep`, which compares the store with the directory, and `monitor`, which counts paths with too few
//!   copies (`shortfalls`) or none (`lost`), and starts a `repair` when its `schedule` says so.
//! - `requester` requests promises from members, and `responder` gives them. `attachments` copies build logs.
//! - `eviction` decides which paths this node may drop.
//! - `handover` frees a full node, `leave` a departing one, and `pulled` the temporary node of a CI job.
//! - `stop` has members copy the latest pushes before a shutdown.

use std::sync::Arc;

use crate::cluster::context::ClusterContext;
use crate::cluster::member::Member;
use crate::jobs::copies::attachments::AttachmentCopier;
use crate::jobs::copies::handover::HandoverJob;
use crate::jobs::copies::monitor::ReplicationMonitor;
use crate::jobs::copies::pulled::PulledPathEvictor;
use crate::jobs::copies::queue_worker::PathQueueWorker;
use crate::jobs::copies::responder::PromiseResponder;
use crate::jobs::copies::scans::PathScanWorker;

pub(crate) mod attachments;
pub(crate) mod eviction;
mod handover;
pub(crate) mod leave;
pub(crate) mod lost;
mod monitor;
pub(crate) mod pulled;
mod queue_worker;
mod repair;
mod requester;
pub(crate) mod responder;
mod scans;
mod schedule;
pub(crate) mod shortfalls;
pub(crate) mod stop;
mod sweep;

pub(crate) fn start_workers(
    member: &Arc<Member>,
    responder: &Arc<PromiseResponder>,
    copier: &Arc<AttachmentCopier>,
) {
    let ClusterContext { local, tasks, .. } = &member.context;
    tasks.start_worker(PathQueueWorker::new(member, responder, copier));
    let monitor = ReplicationMonitor::new(member, responder);
    tasks.start_worker(PathScanWorker::new(member, monitor));
    if local.store.usage().size_cap.is_some() {
        tasks.start_worker(HandoverJob::new(member, responder));
    }
    if member.context.is_ci_job {
        tasks.start_worker(PulledPathEvictor::new(member));
    }
}
