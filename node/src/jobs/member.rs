//! The background jobs that run while this node is in a cluster. They announce its paths, addresses and pauses, and
//! maintain its membership.

use std::sync::Arc;

use crate::cluster::caches::applier::step_runner::StepRetrier;
use crate::cluster::context::ClusterContext;
use crate::cluster::network::addresses::AddressBook;
use crate::cluster::network::names::NodeNames;
use crate::cluster::start::LogWritingComponents;
use crate::cluster::tasks::ClusterTasks;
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

/// Starts the workers, which end with `tasks`. `StepRetrier` repeats failed attempts to apply other members' changes.
pub(crate) fn start(
    tasks: &ClusterTasks,
    context: &ClusterContext,
    parts: &LogWritingComponents,
    addresses: &Arc<AddressBook>,
    names: &Arc<NodeNames>,
) {
    let records = &parts.member_records;
    tasks.start_worker(StepRetrier(Arc::clone(&parts.applier)));
    tasks.start_worker(MembershipUpkeepWorker::new(parts, addresses));
    tasks.start_worker(PeerNameSaver::new(records, context, names));
    tasks.start_worker(OutboxAnnouncer::new(parts));
    tasks.start_worker(UnstoredPathUseAnnouncer(Arc::clone(&parts.retention)));
    tasks.start_worker(ContactAnnouncer::new(&parts.writer, context));
    tasks.start_worker(PauseAnnouncer::new(records, context));
    tasks.start_worker(RelayAvoidanceUpdater::new(context));
    tasks.start_worker(CertificateRenewer::new(records, context));
    tasks.start_worker(ClusterKeyWorker::new(records, context));
}
