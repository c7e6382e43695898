//! Issues the tickets with which nodes join.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::Multiaddr;
use attic_p2p::membership::Role as MemberRole;
use attic_p2p::membership::address::Address;
use attic_p2p::membership::invite::Terms;
use attic_p2p::membership::scopes::{Pattern, Scopes};
use attic_p2p::network::{Direction as NetworkDirection, PeerInfo};
use tokio::time::sleep;
use url::Host;

use crate::api::cluster::{InviteReply, InviteRequest, Role};
use crate::api::failure::Failure;
use crate::cluster::addresses::{Reach, addresses_of_all, own_addresses};
use crate::cluster::members::now;
use crate::service::Services;
use crate::service::cluster::Cluster;
use crate::service::membership::found;
use crate::sys::task::blocking;

/// Makes a ticket. A node that is in no cluster founds one first.
pub(crate) async fn invite(
    services: &Arc<Services>,
    request: InviteRequest,
) -> Result<InviteReply, Failure> {
    let scopes = scopes(&request)?;
    if request.expires_seconds == 0 {
        let message = "a ticket must be valid for at least 1 second";
        return Err(Failure::bad_request(message));
    }
    let cluster = match services.cluster.get() {
        Some(cluster) => cluster,
        None => {
            let _membership = services.membership.lock().await;
            match services.cluster.get() {
                Some(cluster) => cluster,
                None => found(services, None).await?,
            }
        }
    };
    let terms = Terms {
        role: match request.role {
            Role::Member => MemberRole::Member,
            Role::Keeper => MemberRole::Keeper,
        },
        scopes,
        not_after: now().plus(Duration::from_secs(request.expires_seconds).min(TICKET_AGE_MAX)),
    };
    wait_for_addresses(&cluster, services.local.config.cluster.listen).await;
    let own = own_addresses(&cluster.peers).into_iter();
    let mut addresses: Vec<_> = match request.uses {
        Some(_) => own.map(|address| (cluster.peers.me, address)).collect(),
        None => {
            wait_for_introductions(&cluster).await;
            addresses_of_all(&cluster.peers)
        }
    };
    if let Some(named) = public_address(services, &cluster) {
        // Not first: the name may belong to a proxy on another machine.
        addresses.insert(addresses.len().min(1), (cluster.peers.me, named));
    }
    let addresses: Vec<Address> = addresses
        .iter()
        .filter_map(|(node, address)| Address::new(&address.to_string(), *node).ok())
        .collect();
    let ticket = blocking(move || cluster.members.invite(terms, request.uses, addresses));
    let ticket = ticket.await?.to_text();
    Ok(InviteReply { ticket })
}

/// A newly started network reports its addresses one by one, loopback first. A ticket that is made
/// too early names no address that another machine can reach.
async fn wait_for_addresses(cluster: &Cluster, listen: Option<SocketAddr>) {
    let listens_everywhere = listen.is_some_and(|address| address.ip().is_unspecified());
    let is_enough =
        |address: &Multiaddr| !listens_everywhere || Reach::of(address) == Reach::Routed;
    let mut before = Vec::new();
    for _ in 0..ADDRESS_TRIES {
        let addresses = cluster.peers.network.listen_addresses();
        if addresses == before && addresses.iter().any(is_enough) {
            return;
        }
        before = addresses;
        sleep(ADDRESS_PAUSE).await;
    }
}

/// Newly connected peers report their listen addresses after a delay.
async fn wait_for_introductions(cluster: &Cluster) {
    let is_introduced =
        |peer: &PeerInfo| peer.direction == NetworkDirection::Outbound || peer.addresses.len() > 1;
    for _ in 0..ADDRESS_TRIES {
        if cluster.peers.network.peers().iter().all(is_introduced) {
            return;
        }
        sleep(ADDRESS_PAUSE).await;
    }
}

/// The host of `http.public-url`, with the port on which this node awaits members.
fn public_address(services: &Services, cluster: &Cluster) -> Option<Multiaddr> {
    let host = match services.local.config.http.public_url.as_ref()?.host()? {
        Host::Domain(name) => format!("/dns/{name}"),
        Host::Ipv4(ip) => format!("/ip4/{ip}"),
        Host::Ipv6(ip) => format!("/ip6/{ip}"),
    };
    let listening = cluster.peers.network.listen_addresses();
    let mut last_parts = listening.iter().filter_map(|address| address.iter().last());
    let port = last_parts.find(|part| part.tag() == "tcp")?;
    format!("{host}{port}").parse().ok()
}

fn scopes(request: &InviteRequest) -> Result<Scopes, Failure> {
    let pattern = |text: &String| {
        let pattern = text.parse::<Pattern>();
        pattern.map_err(|error| Failure::bad_request(format!("pattern {text}: {error}")))
    };
    let parse = |texts: &[String]| texts.iter().map(pattern).collect::<Result<Vec<_>, _>>();
    Scopes::new(parse(&request.read)?, parse(&request.write)?).map_err(Failure::bad_request)
}

/// Ten years: a longer lifetime is a mistake.
const TICKET_AGE_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
const ADDRESS_TRIES: u32 = 50;
const ADDRESS_PAUSE: Duration = Duration::from_millis(20);
