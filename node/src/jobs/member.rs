//! Keeps this member's log, certificate and files up to date.

use std::sync::Arc;

use tokio::sync::OnceCell;

use crate::cluster::network::addresses::AddressBook;
use crate::cluster::network::context::ClusterContext;
use crate::cluster::network::names::Names;
use crate::cluster::start::Owners;
use crate::cluster::tasks::ClusterTasks;

pub(crate) mod announce;
pub(crate) mod cluster_key;
mod contact;
mod pauses;
pub(crate) mod persist;
pub(crate) mod renewal;

/// The parts that these jobs work on.
#[derive(Clone)]
pub(crate) struct MemberJobs {
    pub(crate) context: ClusterContext,
    pub(crate) owners: Owners,
    pub(crate) addresses: Arc<AddressBook>,
    pub(crate) names: Arc<Names>,
    /// Set once the announcer has seen the log become writable.
    pub(crate) has_begun: Arc<OnceCell<()>>,
}

impl MemberJobs {
    pub(crate) fn start(&self, tasks: &ClusterTasks) {
        tasks.spawn_loop("saver of addresses", self.clone(), |jobs| {
            persist::persist(
                jobs.owners.member_records,
                jobs.owners.applier,
                jobs.addresses,
            )
        });
        tasks.spawn_loop("saver of names", self.clone(), |jobs| {
            persist::save_names(jobs.owners.member_records, jobs.context, jobs.names)
        });
        tasks.spawn_loop("announcer", self.clone(), |jobs| {
            announce::announce_backlog(jobs.owners.announcer, jobs.owners.configs, jobs.has_begun)
        });
        tasks.spawn_loop(
            "announcer of reads",
            self.owners.retention.clone(),
            announce::announce_reads,
        );
        tasks.spawn_loop("announcer of addresses", self.clone(), |jobs| {
            contact::announce_contact(jobs.owners.writer, jobs.context)
        });
        tasks.spawn_loop("announcer of pauses", self.clone(), |jobs| {
            pauses::announce_pauses(jobs.owners.member_records, jobs.context)
        });
        tasks.spawn_loop(
            "follower of pauses",
            self.context.clone(),
            pauses::spare_relays,
        );
        tasks.spawn_loop("pruner", self.clone(), |jobs| {
            announce::prune_when_due(
                jobs.owners.applier,
                jobs.owners.announcer,
                jobs.context.events,
            )
        });
        tasks.spawn_loop("certificate renewer", self.clone(), |jobs| {
            renewal::renew(jobs.owners.member_records, jobs.context)
        });
        tasks.spawn_loop("follower of rights", self.clone(), |jobs| {
            cluster_key::follow_rights(jobs.owners.member_records, jobs.context)
        });
    }
}
