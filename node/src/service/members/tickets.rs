//! Issues tickets, and gives a ticket's rights to a node that is a member already.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::Multiaddr;
use attic_p2p::membership::address::NodeAddress;
use attic_p2p::membership::admin_note::AdminFact;
use attic_p2p::membership::hello::AdmissionRefusal;
use attic_p2p::membership::invite::InviteTerms;
use attic_p2p::membership::ticket::Ticket;
use attic_p2p::network::{ConnectionDirection, PeerInfo, is_web};
use tokio::time::sleep;
use url::Host;

use crate::api::ErrorKind;
use crate::api::admins::TicketRedeemReply;
use crate::api::cluster::{InviteReply, InviteRequest};
use crate::api::failure::Failure;
use crate::cluster::context::ClusterContext;
use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::membership::members::now;
use crate::cluster::network::addresses::{
    AddressScope, best_web_address, own_addresses, ticket_addresses,
};
use crate::cluster::network::query::SecretText;
use crate::cluster::network::request::RedeemTicket;
use crate::service::errors::{require_admin, ticket_failure};
use crate::service::members::admins::{parse_scopes, wait_until};
use crate::service::members::first_sync;
use crate::service::members::membership::found_cluster;
use crate::service::{Services, keyless, people};

/// Makes a ticket. A node that is in no cluster founds one first.
pub(crate) async fn invite(
    services: &Arc<Services>,
    request: InviteRequest,
) -> Result<InviteReply, Failure> {
    let mut scopes = parse_scopes(&request.read, &request.write)?;
    if request.no_key {
        scopes = scopes.keyless().map_err(Failure::bad_request)?;
    }
    if request.expires_seconds == 0 {
        let message = "a ticket must be valid for at least 1 second";
        return Err(Failure::bad_request(message));
    }
    let person = request
        .person
        .as_deref()
        .map(people::check_name)
        .transpose()?;
    let cluster = match services.cluster.get() {
        Some(cluster) => cluster,
        None => {
            let _membership = services.membership.preempt().await;
            match services.cluster.get() {
                Some(cluster) => cluster,
                None => found_cluster(services, None, |cache| cache.settings.public).await?,
            }
        }
    };
    require_admin(&cluster)?;
    keyless::check_granters(&cluster, &scopes)?;

    let terms = InviteTerms {
        role: request.role,
        scopes,
        not_after: now().plus(Duration::from_secs(request.expires_seconds).min(TICKET_AGE_MAX)),
    };
    wait_for_addresses(&cluster.context, services.local.config.cluster.listen).await;
    // Only this node redeems a ticket with limited `uses`. Any member redeems the others, so they name members too.
    let own = own_addresses(&cluster.context).into_iter();
    let mut addresses: Vec<_> = match request.uses {
        Some(_) => own.map(|address| (cluster.context.me, address)).collect(),
        None => {
            wait_for_introductions(&cluster.context).await;
            ticket_addresses(&cluster.context, &cluster.member.addresses)
        }
    };
    if let Some(named) = public_address(services, &cluster.context) {
        // This address does not come first, because the name may belong to a proxy on another machine.
        addresses.insert(addresses.len().min(1), (cluster.context.me, named));
    }
    // A web address works from any network, so it always has a place.
    if let Some((node, web)) = best_web_address(&cluster.context, &cluster.member.addresses)
        && (request.uses.is_none() || node == cluster.context.me)
    {
        addresses.insert(addresses.len().min(Ticket::ADDRESSES_MAX - 1), (node, web));
    }
    let addresses: Vec<NodeAddress> = addresses
        .iter()
        .filter_map(|(node, address)| NodeAddress::new(&address.to_string(), *node).ok())
        .collect();
    let ticket = cluster
        .member
        .blocking(move |member| -> Result<_, Failure> {
            let ClusterContext { members, log, .. } = &member.context;
            let not_after = terms.not_after;
            let ticket = members.issue_ticket(terms, request.uses, addresses)?;
            if let Some(person) = person {
                let ticket = ticket.key().id();
                let note = members.sign_note(AdminFact::TicketFor {
                    ticket,
                    person,
                    not_after,
                })?;
                log.append(vec![note]).wait()?;
            }
            Ok(ticket.to_text())
        });
    let ticket = ticket.await?;
    Ok(InviteReply { ticket })
}

/// Requests that an administrator give this member the rights of a ticket.
pub(crate) async fn redeem(
    services: &Arc<Services>,
    text: &str,
) -> Result<TicketRedeemReply, Failure> {
    let ticket: Ticket = text.trim().parse().map_err(ticket_failure)?;
    let cluster = services.require_cluster()?;
    if cluster.id != ticket.genesis().cluster_id() {
        let message = "this node is in another cluster";
        return Err(Failure::new(ErrorKind::InCluster, message));
    }
    let changes = first_sync::require(services, &cluster).await?;
    let mut terms = ticket.terms();
    if cluster.context.is_keyless(cluster.context.me) {
        terms.scopes = terms.scopes.keyless().map_err(Failure::bad_request)?;
    }
    let mut reply = TicketRedeemReply {
        renamed: changes.renamed,
        dropped: changes.dropped,
        ..TicketRedeemReply::default()
    };
    let is_in_force = || {
        let current = cluster.context.members.effective_certificate();
        current.is_some_and(|current| current.role == terms.role && current.scopes == terms.scopes)
    };
    // An administrator has all rights already. Otherwise, the administrators are tried until one knows the ticket.
    if cluster.context.members.is_admin() || is_in_force() {
        return Ok(reply);
    }
    let context = &cluster.context;
    let mut why = None;
    for admin in context.connected_first(cluster.context.view.admins()) {
        let request = RedeemTicket(SecretText(ticket.to_text()));
        // `Ok(false)` means that the ticket was used before, or that it may not replace rights that were set since.
        match context.call(admin, request).await {
            Ok(Ok(true)) => reply.changed = true,
            Ok(Ok(false)) => why = Some("an administrator has changed them since".to_owned()),
            Ok(Err(AdmissionRefusal::TicketUnknown)) | Err(_) => continue,
            Ok(Err(refusal)) => why = Some(refusal.to_string()),
        }
        break;
    }
    if reply.changed {
        let has_arrived =
            || is_in_force() && !cluster.context.view.has_pending_rights(cluster.context.me);
        wait_until(&cluster.context, || async { has_arrived() }).await;
    } else {
        let no_admin = "no connected administrator takes the ticket";
        reply.ignored_because = why.or(Some(no_admin.to_owned()));
    }
    Ok(reply)
}

/// Waits until the listen addresses are stable. A newly started network reports them one by one, loopback first, so
/// a ticket that is made too early names no address that another machine can reach.
async fn wait_for_addresses(context: &ClusterContext, listen: Option<SocketAddr>) {
    let listens_everywhere = listen.is_some_and(|address| address.ip().is_unspecified());
    let is_enough = |address: &Multiaddr| {
        !is_web(address)
            && (!listens_everywhere || AddressScope::of(address) == AddressScope::Routed)
    };
    let mut before = Vec::new();
    for _ in 0..ADDRESS_TRIES {
        let addresses = context.network.listen_addresses();
        if addresses == before && addresses.iter().any(is_enough) {
            return;
        }
        before = addresses;
        sleep(ADDRESS_PAUSE).await;
    }
}

/// Waits for peers that dialed in to report their listen addresses. Until then, only the connection's own is known.
async fn wait_for_introductions(context: &ClusterContext) {
    let is_introduced = |peer: &PeerInfo| {
        peer.direction == ConnectionDirection::Outbound || peer.addresses.len() > 1
    };
    for _ in 0..ADDRESS_TRIES {
        if context.network.peers().iter().all(is_introduced) {
            return;
        }
        sleep(ADDRESS_PAUSE).await;
    }
}

/// The host of `http.public-url`, with the port on which this node awaits members.
fn public_address(services: &Services, context: &ClusterContext) -> Option<Multiaddr> {
    let host = match services.local.config.http.public_url.as_ref()?.host()? {
        Host::Domain(name) => format!("/dns/{name}"),
        Host::Ipv4(ip) => format!("/ip4/{ip}"),
        Host::Ipv6(ip) => format!("/ip6/{ip}"),
    };
    let listening = context.network.listen_addresses();
    let mut last_parts = listening.iter().filter_map(|address| address.iter().last());
    let port = last_parts.find(|part| part.tag() == "tcp")?;
    format!("{host}{port}").parse().ok()
}

/// Ten years: a longer lifetime is a mistake.
const TICKET_AGE_MAX: Duration = Duration::from_hours(10 * 365 * 24);
const ADDRESS_TRIES: u32 = 50;
const ADDRESS_PAUSE: Duration = Duration::from_millis(20);
