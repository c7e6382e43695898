//! Creates and restores a cluster's backup: its key, its genesis and its members' addresses. Restoring it makes a node
//! an administrator.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::membership::address::NodeAddress;
use attic_p2p::membership::backup::ClusterBackup;
use attic_p2p::membership::invite::InviteTerms;
use attic_p2p::membership::rights::MemberRights;
use attic_p2p::membership::ticket::Ticket;

use crate::api::ErrorKind;
use crate::api::admins::{BackupText, RestoreReply};
use crate::api::failure::Failure;
use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::membership::members::{now, open_ticket};
use crate::cluster::network::addresses::{best_web_address, ticket_addresses};
use crate::service::Services;
use crate::service::cluster::Cluster;
use crate::service::errors::require_admin;
use crate::service::members::admins::{all_rights, announce, wait_until};
use crate::service::members::first_sync;
use crate::service::members::joining::enter;
use crate::service::status::overview::is_shut_out;

pub(crate) fn backup(cluster: &Cluster) -> Result<BackupText, Failure> {
    let mut known = ticket_addresses(&cluster.context, &cluster.member.addresses);
    if let Some(web) = best_web_address(&cluster.context, &cluster.member.addresses) {
        known.insert(0, web);
    }
    known.extend(cluster.member.addresses.all());
    let mut addresses: Vec<NodeAddress> = Vec::new();
    for (node, address) in known {
        if let Ok(address) = NodeAddress::new(&address.to_string(), node)
            && !addresses.contains(&address)
        {
            addresses.push(address);
        }
    }
    let backup = ClusterBackup {
        key: require_admin(cluster)?,
        genesis: Some(cluster.context.members.genesis()),
        addresses,
    };
    Ok(BackupText {
        backup: backup.to_text(),
    })
}

/// Tells all members that there is a backup, by setting `has_backup` in this administrator's signed rights.
pub(crate) async fn announce_backup(cluster: &Cluster) -> Result<(), Failure> {
    require_admin(cluster)?;
    let me = cluster.context.me;
    let known = cluster.context.members.view();
    if known.rights_of(&me).is_some_and(|rights| rights.has_backup) {
        return Ok(());
    }
    announce(cluster, me, all_rights(), admin_with_backup).await
}

/// Makes this node an administrator: it joins if it is in no cluster, installs the key, gives itself all rights, and
/// renews its certificate. That lets it get the keys of all caches, for which it waits briefly.
pub(crate) async fn restore(services: &Arc<Services>, text: &str) -> Result<RestoreReply, Failure> {
    let backup: ClusterBackup = text.parse().map_err(|error| {
        Failure::bad_request(format!("this is no backup of a cluster: {error}"))
    })?;
    let is_new = services.cluster.get().is_none();
    if is_new {
        join_with_backup(services, &backup).await?;
    }
    let cluster = services.require_cluster()?;
    if is_shut_out(&cluster) {
        let message = "the cluster no longer accepts this node: run `attic-node leave`, and restore again under the new id that it then gets";
        return Err(Failure::new(ErrorKind::Conflict, message));
    }
    let mut renamed = Vec::new();
    if is_new || cluster.is_joining() {
        renamed = first_sync::require(services, &cluster).await?.renamed;
    }
    let me = cluster.context.me;
    let member = &cluster.member;
    member
        .blocking(|member| member.context.members.install_cluster_key(backup.key))
        .await?;
    announce(&cluster, me, all_rights(), admin_with_backup).await?;
    member
        .blocking(|member| member.context.members.force_own_renewal())
        .await?;
    // A private cache stays unopened until this node has its read key.
    let has_keys = || async {
        let shared = cluster.context.local.caches.shared();
        !cluster.context.view.has_pending_rights(me)
            && cluster.context.view.count_unopened_caches() == 0
            && shared.len() == cluster.context.view.caches().len()
            && shared.iter().all(|cache| cache.secret.is_some())
    };
    wait_until(&cluster.context, has_keys).await;
    Ok(RestoreReply {
        name: cluster.name.clone(),
        renamed,
        lacks_keeper: cluster.context.is_bucket_out_of_reach(),
    })
}

/// Joins with tickets that the backup's key signs. A ticket holds few addresses, so several are tried.
async fn join_with_backup(services: &Arc<Services>, backup: &ClusterBackup) -> Result<(), Failure> {
    let mut failures = Vec::new();
    if let Some(genesis) = &backup.genesis {
        for addresses in backup.addresses.chunks(Ticket::ADDRESSES_MAX) {
            let (role, scopes) = all_rights();
            let terms = InviteTerms {
                role,
                scopes,
                not_after: now().plus(TICKET_LIFETIME),
            };
            let ticket = open_ticket(&backup.key, genesis.clone(), terms, addresses.to_vec())
                .map_err(Failure::internal)?;
            let membership = services.membership.preempt().await;
            match enter(services, membership, &ticket, false, None).await {
                Err(failure) if failure.kind == ErrorKind::NobodyReached => {
                    failures.push(failure.message)
                }
                entered => return entered.map(drop),
            }
        }
    }
    let cause = if failures.is_empty() {
        "the file names no member of the cluster".to_owned()
    } else {
        failures.join("; ")
    };
    let hint = "restore it on a machine that is still a member, or add --from-s3 if all are lost";
    let message = format!("{cause}: {hint}");
    Err(Failure::new(ErrorKind::Conflict, message))
}

fn admin_with_backup(rights: MemberRights) -> MemberRights {
    MemberRights {
        has_backup: true,
        ..rights.as_admin()
    }
}

/// The lifetime is long, so that members whose clocks are ahead accept the ticket too.
const TICKET_LIFETIME: Duration = Duration::from_hours(24);
