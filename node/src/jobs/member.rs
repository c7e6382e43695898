//! The background jobs that run while this node is in a cluster. They announce its paths, addresses and pauses, and
//! maintain its membership.

use std::sync::Arc;

use crate::cluster::caches::applier::step_runner::StepRetrier;
use crate::cluster::member::Member;
use crate::jobs::member::announce::{OutboxAnnouncer, UnstoredPathUseAnnouncer};
use crate::jobs::member::cluster_key::ClusterKeyWorker;
use crate::jobs::member::contact::ContactAnnouncer;
use crate::jobs::member::pauses::{PauseAnnouncer, RelayAvoidanceUpdater};
use crate::jobs::member::persist::{MembershipUpkeepWorker, PeerNameSaver};
use crate::jobs::member::renewal::CertificateRenewer;

mod announce;
pub(crate) mod cluster_key;
mod contact;
mod pauses;
mod persist;
mod renewal;

/// Starts the workers. `StepRetrier` repeats failed attempts to apply other members' changes.
pub(crate) fn start(member: &Arc<Member>) {
    let tasks = &member.context.tasks;
    tasks.start_worker(StepRetrier(Arc::clone(&member.applier)));
    tasks.start_worker(MembershipUpkeepWorker::new(member));
    tasks.start_worker(PeerNameSaver::new(member));
    tasks.start_worker(OutboxAnnouncer::new(member));
    tasks.start_worker(UnstoredPathUseAnnouncer(Arc::clone(member)));
    tasks.start_worker(ContactAnnouncer::new(&member.context));
    tasks.start_worker(PauseAnnouncer::new(member));
    tasks.start_worker(RelayAvoidanceUpdater::new(&member.context));
    tasks.start_worker(CertificateRenewer::new(member));
    tasks.start_worker(ClusterKeyWorker::new(member));
}
