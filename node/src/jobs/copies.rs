//! Gives each path enough copies, and hands them over when this node is full or leaves.

use std::sync::Arc;

use crate::cluster::start::Owners;
use crate::cluster::tasks::ClusterTasks;
use crate::jobs::copies::attachments::AttachmentCopier;
use crate::jobs::copies::handover::{hand_over_when_full, review_when_due};
use crate::jobs::copies::promiser::Promiser;
use crate::jobs::copies::replicate::Replicator;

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
    tasks.spawn_loop(
        "settler of paths",
        (promiser.clone(), owners.clone()),
        |(promiser, owners)| settle::settle_paths(promiser, owners),
    );
    tasks.spawn_loop(
        "copier of attachments",
        copier.clone(),
        AttachmentCopier::run,
    );
    tasks.spawn_loop(
        "reviewer of attachments",
        copier.clone(),
        AttachmentCopier::review_when_due,
    );
    tasks.spawn_loop("replicator", promiser.clone(), |promiser| {
        Replicator::new(promiser).run()
    });
    tasks.spawn_loop("handover", promiser.clone(), hand_over_when_full);
    tasks.spawn_loop("reviewer of promises", owners.clone(), |owners| {
        review_when_due(owners.promises, owners.announcer)
    });
}
