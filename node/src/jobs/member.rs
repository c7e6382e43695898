//! The background jobs that run while this node is in a cluster, and keep its log, certificate and files up to date.

use std::sync::Arc;

use crate::cluster::caches::apply::step_runner::StepRetrier;
use crate::cluster::network::addresses::AddressBook;
use crate::cluster::network::context::ClusterContext;
use crate::cluster::network::names::NodeNames;
use crate::cluster::start::LogComponents;
use crate::cluster::tasks::ClusterTasks;
use crate::jobs::member::announce::{BacklogAnnouncer, ReadAnnouncer};
use crate::jobs::member::cluster_key::RightsFollower;
use crate::jobs::member::contact::ContactAnnouncer;
use crate::jobs::member::pauses::{PauseAnnouncer, PauseFollower};
use crate::jobs::member::persist::{MemberSaver, NameSaver};
use crate::jobs::member::renewal::Renewer;

mod announce;
pub(crate) mod cluster_key;
mod contact;
mod pauses;
mod persist;
mod renewal;

pub(crate) fn start(
    tasks: &ClusterTasks,
    context: &ClusterContext,
    owners: &LogComponents,
    addresses: &Arc<AddressBook>,
    names: &Arc<NodeNames>,
) {
    let records = &owners.member_records;
    tasks.start_worker(StepRetrier(Arc::clone(&owners.applier)));
    tasks.start_worker(MemberSaver::new(owners, addresses));
    tasks.start_worker(NameSaver::new(records, context, names));
    tasks.start_worker(BacklogAnnouncer::new(owners));
    tasks.start_worker(ReadAnnouncer(Arc::clone(&owners.retention)));
    tasks.start_worker(ContactAnnouncer::new(&owners.writer, context));
    tasks.start_worker(PauseAnnouncer::new(records, context));
    tasks.start_worker(PauseFollower::new(context));
    tasks.start_worker(Renewer::new(records, context));
    tasks.start_worker(RightsFollower::new(records, context));
}
