//! The background jobs that run while this node is in a cluster, and keep its log, certificate and files up to date.

use std::sync::Arc;

use crate::cluster::caches::apply::follow::StepRepeater;
use crate::cluster::network::addresses::AddressBook;
use crate::cluster::network::context::ClusterContext;
use crate::cluster::network::names::Names;
use crate::cluster::start::Owners;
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
    owners: &Owners,
    addresses: &Arc<AddressBook>,
    names: &Arc<Names>,
) {
    let records = &owners.member_records;
    tasks.start(StepRepeater(Arc::clone(&owners.applier)));
    tasks.start(MemberSaver::new(owners, addresses));
    tasks.start(NameSaver::new(records, context, names));
    tasks.start(BacklogAnnouncer::new(owners));
    tasks.start(ReadAnnouncer(Arc::clone(&owners.retention)));
    tasks.start(ContactAnnouncer::new(&owners.writer, context));
    tasks.start(PauseAnnouncer::new(records, context));
    tasks.start(PauseFollower::new(context));
    tasks.start(Renewer::new(records, context));
    tasks.start(RightsFollower::new(records, context));
}
