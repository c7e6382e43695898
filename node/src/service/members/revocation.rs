//! Revokes a member, and says beforehand what that involves.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::NodeId;
use attic_p2p::membership::revocation::RevocationSubject;
use attic_p2p::record::{CacheRight, MemberAbilities, Record};
use tokio::time::sleep;

use crate::api::ErrorKind;
use crate::api::cluster::RevokeReply;
use crate::api::failure::Failure;
use crate::api::tickets::RevocationPlan;
use crate::cluster::caches::steps::ApplyStep;
use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::ticket_uses::{note_ticket_uses, ticket_histories};
use crate::jobs::copies::lost::{count_lost, lost_paths};
use crate::service::Services;
use crate::service::cluster::Cluster;
use crate::service::errors::require_admin;
use crate::service::members::{admins, ticket_withdrawals};
use crate::sys::clock::unix_now_millis;
use crate::sys::task::blocking;

pub(crate) fn parse_node(text: &str) -> Result<NodeId, Failure> {
    text.parse()
        .map_err(|_| Failure::new(ErrorKind::NoSuchPeer, "not the id of a node"))
}

/// Works for a member that is revoked already too.
///
/// **Errors**: those for which [`revoke`] would refuse.
pub(crate) async fn plan(
    services: &Arc<Services>,
    node: NodeId,
) -> Result<RevocationPlan, Failure> {
    let cluster = services.require_cluster()?;
    let view = &cluster.context.view;
    if node == cluster.context.me {
        let message = "this is the node itself: use `attic-node leave`, or revoke it on another administrator";
        return Err(Failure::new(ErrorKind::BadRequest, message));
    }
    // A node that has used a ticket has a certificate, even if it has no log.
    if view.member(node).is_none()
        && !view.has_forked(node)
        && tickets_used_by(&cluster, node).is_empty()
    {
        let message = "no member of the cluster has this id";
        return Err(Failure::new(ErrorKind::NoSuchPeer, message));
    }
    require_admin(&cluster)?;
    let listed = Arc::clone(&cluster);
    let mut tickets = blocking(move || ticket_withdrawals::list(&listed)).await?;
    tickets.retain(|ticket| {
        ticket.admits_more() && ticket.used_by.iter().any(|user| user.node == node)
    });
    let presence = view.directory().presence(node);
    let mut plan = RevocationPlan {
        tickets,
        was_admin: cluster.context.members.view().is_admin(&node),
        had_bucket: view.has_bucket()
            && presence
                .is_none_or(|presence| !presence.abilities.contains(MemberAbilities::NO_BUCKET)),
        ..RevocationPlan::default()
    };
    let certificate = view.directory().member(node).cloned();
    let created = view.caches_created_by(node);
    for (id, name, config) in view.caches() {
        let founded_as = &config.genesis.name;
        let local = services.local.caches.find_shared(&id);
        let name = local.map_or(name, |cache| cache.name.clone());
        if view.directory().was_ever_writer(node, founded_as) {
            plan.written_caches.push(name.clone());
        }
        let was_entitled = certificate
            .as_ref()
            .is_some_and(|certificate| certificate.scopes.may_sign(founded_as));
        // Nobody can change the revoked node's caches any more, unless their owner key is in escrow.
        if created.iter().any(|(own, _)| *own == id) && view.directory().escrows(id).is_empty() {
            plan.orphaned_caches.push(name);
        } else if was_entitled || view.has_grant(id, node, CacheRight::Sign, 0) {
            plan.keys_to_rotate.push(name);
        }
    }
    Ok(plan)
}

/// Revokes a member, withdraws the tickets that it used, and reports what the operator still has to do.
pub(crate) async fn revoke(services: &Arc<Services>, node: NodeId) -> Result<RevokeReply, Failure> {
    let plan = plan(services, node).await?;
    let cluster = services.require_cluster()?;
    let view = &cluster.context.view;
    // A withdrawn ticket leaves this node's table, and with it the list of its users.
    cluster
        .member
        .blocking(|member| note_ticket_uses(&member.context))
        .await?;
    let has_journal = view.has_bucket() && view.directory().is_keeper(node);
    if has_journal {
        // The bucket dates entries in whole seconds, and all that exist now must be older than the revocation.
        sleep(Duration::from_millis(1000 - unix_now_millis() % 1000)).await;
    }
    let used = tickets_used_by(&cluster, node);
    let counted = cluster.context.members.counted_tickets();
    let members = Arc::clone(&cluster.context.members);
    let revocation = members.sign_revocation(RevocationSubject::Node(node))?;
    let local_copy = revocation.clone();
    // The revocation proceeds even if the tickets cannot be withdrawn.
    let withdrawn = blocking(move || {
        members.add_revocation(&local_copy);
        members.withdraw_tickets_of_revoked()
    });
    let withdrawn = withdrawn.await;
    let announced = cluster.member.blocking(move |member| {
        let commit = member.context.log.append(vec![Record::Revoke(revocation)]);
        // This grants the others new read keys for private caches, so the revoked node cannot decrypt later pushes.
        let granted = member.applier.run_steps(&[ApplyStep::Grants]);
        granted.map(|()| commit)
    });
    let commit = announced.await?;
    cluster.context.ban_revoked(node).await;
    commit.wait_async().await?;
    withdrawn.map_err(Failure::internal)?;
    // Other members redeem the tickets that this node does not count, so they must learn of the withdrawal.
    for ticket in &used {
        if counted.iter().all(|invite| invite.key() != *ticket) {
            ticket_withdrawals::log_withdrawal(&cluster.context, *ticket).await?;
        }
    }
    // A CI job's ticket stays. So do all tickets if nothing says which one a member has used.
    let mut open_tickets = Vec::new();
    if used.is_empty() {
        let (cluster, certificate) = (Arc::clone(&cluster), view.directory().member(node).cloned());
        open_tickets =
            blocking(move || ticket_withdrawals::open_tickets_for(&cluster, certificate.as_ref()))
                .await;
    }
    // The reply also tells whether the revocation has yet to reach any member, and which paths now have no copy left.
    let unheard = cluster.is_log_undelivered().await;
    if has_journal && cluster.context.is_keeper() {
        admins::wait_until(&cluster.context, || {
            ready(view.unread_journals().is_empty())
        })
        .await;
    }
    let without_copy = cluster.member.blocking(|member| {
        count_lost(member);
        lost_paths(member)
    });
    Ok(RevokeReply {
        unheard,
        without_copy: without_copy.await,
        lacks_keeper: view.lacks_keeper(),
        tickets_withdrawn: plan.tickets.len() as u64,
        caches: plan.orphaned_caches,
        keys_to_rotate: plan.keys_to_rotate,
        was_admin: plan.was_admin,
        open_tickets,
    })
}

fn tickets_used_by(cluster: &Cluster, node: NodeId) -> Vec<NodeId> {
    let mut tickets = ticket_histories(&cluster.context);
    tickets.retain(|_, history| history.nodes.contains(&node));
    tickets.into_keys().collect()
}
