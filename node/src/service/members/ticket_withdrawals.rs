//! Lists and withdraws tickets.

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_p2p::ids::NodeId;
use attic_p2p::membership::certificate::Certificate;
use attic_p2p::membership::invite::InviteTerms;
use attic_p2p::membership::revocation::RevocationSubject;
use attic_p2p::membership::ticket::{Ticket, TicketKind};
use attic_p2p::record::Record;

use crate::api::ErrorKind;
use crate::api::failure::Failure;
use crate::api::tickets::{TicketRevoke, TicketRevokeReply, TicketView, UnawareMember};
use crate::cluster::context::ClusterContext;
use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::membership::members::now;
use crate::cluster::paths::flush::deliver_log;
use crate::cluster::ticket_uses::{note_ticket_uses, ticket_histories};
use crate::service::cluster::Cluster;
use crate::service::errors::{require_admin, ticket_failure};
use crate::service::people::known_node;
use crate::service::status::peers::patterns;
use crate::sys::task::blocking;

/// The tickets that have not expired: those that this node has printed, and the open
/// ones with which a node has joined. Blocks on the disk.
pub(crate) fn list(cluster: &Cluster) -> Result<Vec<TicketView>, Failure> {
    let mut open = cluster.context.members.files.open_tickets()?;
    let directory = cluster.context.view.directory();
    let used = directory.members().filter_map(Certificate::open_ticket);
    open.extend(used.map(|ticket| (ticket.key, InviteTerms::from_delegation(ticket))));
    drop(directory);
    let membership = cluster.context.members.view();
    let mut histories = ticket_histories(&cluster.context);
    let mut view = |id, terms: &InviteTerms, uses_left| {
        let history = histories.remove(&id).unwrap_or_default();
        TicketView {
            id,
            uses_left,
            role: terms.role,
            read: patterns(terms.scopes.read()),
            write: patterns(terms.scopes.write()),
            no_key: terms.scopes.is_keyless(),
            expires: terms.not_after.0,
            withdrawn: membership.revocations.is_withdrawn(id),
            person: history.person,
            used_by: history
                .nodes
                .iter()
                .map(|node| known_node(cluster, *node))
                .collect(),
            used_by_jobs: history.is_used_by_jobs,
        }
    };
    let open = open.iter().map(|(id, terms)| view(*id, terms, None));
    let mut tickets: Vec<TicketView> = open.collect();
    for invite in cluster.context.members.counted_tickets() {
        tickets.push(view(invite.key(), invite.terms(), Some(invite.uses_left())));
    }
    tickets.retain(|ticket| now().0 <= ticket.expires);
    tickets.sort_by_key(|ticket| ticket.expires);
    Ok(tickets)
}

/// Returns the open tickets with which the node of this certificate could join again. If an administrator has
/// issued the certificate, it does not show which ticket the node has, so all are returned.
pub(crate) fn open_tickets_for(
    cluster: &Cluster,
    certificate: Option<&Certificate>,
) -> Vec<String> {
    let used = certificate.and_then(Certificate::open_ticket);
    let tickets = list(cluster).unwrap_or_default().into_iter();
    tickets
        .filter(|ticket| ticket.uses_left.is_none() && !ticket.withdrawn)
        .filter(|ticket| used.is_none_or(|used| used.key == ticket.id))
        .map(|ticket| ticket.id.to_string())
        .collect()
}

/// Withdraws a ticket, and reports the members that may still accept it.
pub(crate) async fn withdraw(
    cluster: Arc<Cluster>,
    which: &TicketRevoke,
) -> Result<TicketRevokeReply, Failure> {
    require_admin(&cluster)?;
    let (id, is_open) = find(&cluster, which).await?;
    let members = Arc::clone(&cluster.context.members);
    // A withdrawn ticket leaves this node's table, and with it the list of its users.
    cluster
        .member
        .blocking(|member| note_ticket_uses(&member.context))
        .await?;
    let is_own = blocking(move || members.withdraw_counted_ticket(id)).await?;
    log_withdrawal(&cluster.context, id).await?;
    // No other member redeems a counted ticket that this node has printed.
    if is_own {
        let unheeding = Vec::new();
        return Ok(TicketRevokeReply { id, unheeding });
    }
    // Any member can admit a node with an open ticket, so all of them must learn of the withdrawal.
    let admitting = if is_open {
        cluster.other_nodes()
    } else {
        cluster.context.view.admins()
    };
    let unheeding = find_unaware(&cluster, admitting).await;
    Ok(TicketRevokeReply { id, unheeding })
}

/// Applies the withdrawal here, and writes it to this node's log, from which the other members learn it.
pub(super) async fn log_withdrawal(
    context: &ClusterContext,
    ticket: NodeId,
) -> Result<(), Failure> {
    let subject = RevocationSubject::withdrawal(ticket);
    let known = context.members.view().revocations.signed(subject).cloned();
    let withdrawal = match known {
        Some(withdrawal) => withdrawal,
        None => context.members.sign_revocation(subject)?,
    };
    context.members.add_revocation(&withdrawal);
    let log = Arc::clone(&context.log);
    let commit = blocking(move || log.append(vec![Record::Revoke(withdrawal)])).await;
    commit.wait_async().await?;
    Ok(())
}

/// The members that may still accept the ticket, because the withdrawal has not reached them.
async fn find_unaware(cluster: &Cluster, admitting: Vec<NodeId>) -> Vec<UnawareMember> {
    let context = &cluster.context;
    let others = admitting.into_iter().filter(|node| *node != context.me);
    let (connected, away): (Vec<_>, Vec<_>) = others.partition(|node| context.is_connected(node));
    // A disconnected CI job's node never comes back, so it is left out.
    let mut away = BTreeSet::from_iter(cluster.without_ci_jobs(away));
    away.extend(deliver_log(context, connected.into_iter().collect()).await);
    away.into_iter()
        .map(|node| UnawareMember {
            node,
            name: cluster.member.names.label(&node, None).name,
            too_old: false,
        })
        .collect()
}

/// The key of the ticket, and whether it is an open one.
async fn find(cluster: &Arc<Cluster>, which: &TicketRevoke) -> Result<(NodeId, bool), Failure> {
    match which {
        TicketRevoke::Ticket(text) => {
            let ticket: Ticket = text.trim().parse().map_err(ticket_failure)?;
            if ticket.genesis().cluster_id() != cluster.id {
                let message = "this is a ticket of another cluster";
                return Err(Failure::new(ErrorKind::NoSuchTicket, message));
            }
            let is_open = matches!(ticket.kind(), TicketKind::Open(_));
            Ok((ticket.key().id(), is_open))
        }
        TicketRevoke::Id(id) => {
            let histories = ticket_histories(&cluster.context);
            let noted = id.parse().ok().filter(|id| histories.contains_key(id));
            let cluster = Arc::clone(cluster);
            let tickets = blocking(move || list(&cluster)).await?;
            let listed = tickets.iter().find(|ticket| ticket.id.to_string() == *id);
            match (listed, noted) {
                (Some(ticket), _) => Ok((ticket.id, ticket.uses_left.is_none())),
                // Another administrator has printed it, and it may be an open one.
                (None, Some(id)) => Ok((id, true)),
                (None, None) => Err(Failure::new(
                    ErrorKind::NoSuchTicket,
                    "this node knows no valid ticket with this id: give the ticket itself, or ask the administrator that has printed it",
                )),
            }
        }
    }
}
