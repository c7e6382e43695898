//! Gives each path enough copies, and hands them over when this node is full or leaves.

use std::sync::Arc;

use crate::cluster::start::Owners;
use crate::cluster::tasks::ClusterTasks;
use crate::jobs::copies::attachments::{AttachmentCopier, AttachmentFollower, AttachmentReviewer};
use crate::jobs::copies::handover::{HandoverJob, PromiseReviewer};
use crate::jobs::copies::promiser::Promiser;
use crate::jobs::copies::replicate::ReplicationJob;
use crate::jobs::copies::settle::Settler;

mod ask;
pub(crate) mod attachments;
pub(crate) mod handover;
pub(crate) mod leave;
pub(crate) mod promiser;
pub(crate) mod replicate;
mod settle;
pub(crate) mod shortfalls;

pub(crate) fn start(
    tasks: &ClusterTasks,
    promiser: &Arc<Promiser>,
    copier: &Arc<AttachmentCopier>,
    owners: &Owners,
) {
    tasks.start(Settler::new(promiser, owners));
    tasks.start(AttachmentFollower::new(copier));
    tasks.start(AttachmentReviewer(Arc::clone(&copier.attachments)));
    tasks.start(ReplicationJob::new(promiser));
    if promiser.context.local.store.usage().size_cap.is_some() {
        tasks.start(HandoverJob::new(promiser));
    }
    tasks.start(PromiseReviewer::new(owners));
}
