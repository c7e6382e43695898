//! Redeems a ticket for a member's credentials.
//!
//! The newcomer dials the ticket's addresses from a temporary network. Its gate requests admission, so a successful
//! dial makes the node a member. A newcomer that reaches nobody can listen as well, for a member that dials it. A
//! ticket with limited uses is accepted only by the node that issued it.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::Multiaddr;
use attic_p2p::identity::Identity;
use attic_p2p::ids::NodeId;
use attic_p2p::membership::address::NodeAddress;
use attic_p2p::membership::gate::LocalMembership;
use attic_p2p::membership::hello::AdmissionRefusal;
use attic_p2p::membership::newcomer::NewcomerGate;
use attic_p2p::membership::sealing::OpeningKey;
use attic_p2p::membership::ticket::{Ticket, TicketError};
use attic_p2p::network::{DialError, NetworkHandle, NetworkOptions, NetworkStartError, web_url};
use attic_p2p::transport::web::WebConnector;
use attic_store::Backoff;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use thiserror::Error;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use url::Url;

use crate::cluster::files::{ClusterFiles, Credentials};
use crate::cluster::membership::members::{HandshakeGateBackend, MembershipState, now};
use crate::cluster::membership::server_probe::identify_server;
use crate::sys::random::random;

/// The result of a successful join, which the caller saves before it starts the cluster.
pub(crate) struct AdmissionGrant {
    pub(crate) credentials: Credentials,
    pub(crate) admitted_by: NodeId,
    pub(crate) addresses: Vec<Multiaddr>,
}

/// Dials the members that `ticket` names, and requests admission to their cluster.
/// Dropping the future is safe. It may spend one use of the ticket, but the same node's next attempt spends no other.
pub(crate) async fn request_admission(
    identity: &Identity,
    files: &ClusterFiles,
    ticket: &Ticket,
    web: &Arc<dyn WebConnector>,
) -> Result<AdmissionGrant, JoinError> {
    let members = newcomer_state(identity, files, ticket)?;
    let addresses = ticket.addresses();
    let gate = NewcomerGate::new(HandshakeGateBackend(Arc::clone(&members)));
    let options = NetworkOptions {
        // A relay address in the ticket implies that the relay is needed.
        relay_client: addresses
            .iter()
            .any(|address| address.multiaddr().contains("/p2p-circuit")),
        web: Some(Arc::clone(web)),
        seed: u64::from_le_bytes(random()),
        ..NetworkOptions::default()
    };
    // The inbox is never read, because this network serves no requests.
    let (network, _inbox) = NetworkHandle::start(options, Arc::new(gate), identity.clone())?;
    let dialed_member = dial_all(&network, &members, addresses).await;
    network.shutdown().await;
    admission_grant(&members, ticket, dialed_member?)
}

/// Listens for up to [`LISTEN_FOR`] until a member dials this node and admits it. Meanwhile it repeats
/// [`request_admission`], as the ticket's members may only be late. Cancelling `ended` or dropping the future stops it.
pub(crate) async fn await_admission(
    identity: &Identity,
    files: &ClusterFiles,
    ticket: &Ticket,
    web: &Arc<dyn WebConnector>,
    listen: &[Multiaddr],
    ended: &CancellationToken,
) -> Result<AdmissionGrant, JoinError> {
    let members = newcomer_state(identity, files, ticket)?;
    let gate = NewcomerGate::new(HandshakeGateBackend(Arc::clone(&members)));
    let options = NetworkOptions {
        listen: listen.to_vec(),
        seed: u64::from_le_bytes(random()),
        ..NetworkOptions::default()
    };
    let (network, _inbox) = NetworkHandle::start(options, Arc::new(gate), identity.clone())?;
    let redial = async {
        loop {
            sleep(REDIAL_AFTER).await;
            match request_admission(identity, files, ticket, web).await {
                Err(JoinError::Unreachable(_) | JoinError::UnknownRefusal(_)) => {}
                outcome => return outcome,
            }
        }
    };
    let outcome = tokio::select! {
        admitted_by = await_member(&network, &members) => admitted_by.and_then(|admitted_by| admission_grant(&members, ticket, admitted_by)),
        outcome = redial => outcome,
        () = ended.cancelled() => Err(JoinError::NotDialed),
    };
    // This cuts off the admitting member too. That is harmless, because it dials again at once.
    network.shutdown().await;
    outcome
}

/// Waits until a member has dialed and admitted this node. Refusals that another member may not repeat do not end it.
async fn await_member(
    network: &NetworkHandle,
    members: &MembershipState,
) -> Result<NodeId, JoinError> {
    let deadline = Instant::now() + LISTEN_FOR;
    let mut error = JoinError::NotDialed;
    while Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        if let Some(peer) = network.peers().first() {
            return Ok(peer.node);
        }
        for (_, refusal) in members.refusals() {
            error = match refusal {
                // The node that printed the ticket may still dial.
                AdmissionRefusal::NotAnIssuer { .. } => JoinError::DialedByOther,
                AdmissionRefusal::TicketUnknown | AdmissionRefusal::Unavailable => {
                    JoinError::Refused(refusal)
                }
                _ => return Err(JoinError::Refused(refusal)),
            };
        }
    }
    Err(error)
}

/// Builds the gate's state. Only a ticket with unlimited uses lets the newcomer make its own certificate in advance.
fn newcomer_state(
    identity: &Identity,
    files: &ClusterFiles,
    ticket: &Ticket,
) -> Result<Arc<MembershipState>, JoinError> {
    ticket.check(now())?;
    let sealing_key = OpeningKey::from_identity(identity).sealing_key();
    let certificate = ticket.certify(identity.node_id(), sealing_key, now(), random());
    let membership = certificate.map_or_else(
        || LocalMembership::Joining(ticket.key().clone()),
        LocalMembership::Member,
    );
    let genesis = ticket.genesis().clone();
    let members = MembershipState::new(identity, files.clone(), genesis, membership, None);
    Ok(Arc::new(members))
}

fn admission_grant(
    members: &MembershipState,
    ticket: &Ticket,
    admitted_by: NodeId,
) -> Result<AdmissionGrant, JoinError> {
    let malformed = JoinError::Refused(AdmissionRefusal::Malformed);
    Ok(AdmissionGrant {
        credentials: Credentials {
            genesis: members.genesis(),
            certificate: members.certificate().ok_or(malformed)?,
            cluster_key: None,
        },
        admitted_by,
        addresses: ticket.addresses().iter().filter_map(dial_address).collect(),
    })
}

/// Dials until a member admits this node. Each address is dialed for `HEAD_START` before the next is dialed as well, so
/// that a silent one delays the others only a little. Issuers named in refusals are tried last. A web address does not
/// queue, since the network itself gives TCP a head start.
async fn dial_all(
    network: &NetworkHandle,
    members: &MembershipState,
    addresses: &[NodeAddress],
) -> Result<NodeId, JoinError> {
    let (web, mut queue): (Vec<NodeAddress>, Vec<NodeAddress>) = addresses
        .iter()
        .cloned()
        .partition(|address| public_url(address).is_some());
    let mut dials = FuturesUnordered::new();
    for address in web {
        dials.push(dial(network, address));
    }
    let mut dialed = 0;
    let mut refusal = None;
    let mut failures = Vec::new();
    loop {
        if dialed < ADDRESSES_MAX
            && let Some(address) = queue.get(dialed)
        {
            dials.push(dial(network, address.clone()));
            dialed += 1;
        }
        let (address, error) = match timeout(HEAD_START, dials.next()).await {
            Ok(Some((_, Ok(node)))) => return Ok(node),
            Ok(Some((address, Err(error)))) => (address, error),
            Ok(None) => break,
            Err(_) => continue,
        };
        failures.push((address.clone(), error.clone()));
        let DialError::Refused(reason) = error else {
            continue;
        };
        let refusals = members.refusals();
        match refusals.iter().find(|(node, _)| *node == address.node()) {
            Some((_, why)) => {
                if let AdmissionRefusal::NotAnIssuer { issuers } = why {
                    queue.extend(issuers.iter().cloned());
                }
                refusal = Some(JoinError::Refused(why.clone()));
            }
            None => {
                refusal.get_or_insert_with(|| JoinError::UnknownRefusal(reason.to_string()));
            }
        }
    }
    if let Some(refusal) = refusal {
        return Err(refusal);
    }
    let described = failures.iter().map(|(address, error)| async move {
        let way = public_url(address).map_or_else(|| address.multiaddr().to_owned(), String::from);
        format!("{way} ({})", cause(address, error).await)
    });
    Err(JoinError::Unreachable(join_all(described).await))
}

/// Dials one address, and repeats that while the member is too busy for the handshake or its proxy may be restarting.
async fn dial(
    network: &NetworkHandle,
    address: NodeAddress,
) -> (NodeAddress, Result<NodeId, DialError>) {
    let started = Instant::now();
    let mut failures = 0;
    loop {
        let outcome = dial_once(network, &address).await;
        let retry_for = match outcome {
            Err(DialError::TurnedAway(_)) => RETRY_BUSY_FOR,
            Err(DialError::Unreachable(_)) if public_url(&address).is_some() => RETRY_PROXY_FOR,
            _ => Duration::ZERO,
        };
        if started.elapsed() >= retry_for {
            return (address, outcome);
        }
        // Nodes that were turned away together must not come back together.
        let [jitter] = random();
        let factor = 0.5 + f64::from(jitter) / 256.0;
        sleep(BACKOFF.pause(failures).mul_f64(factor)).await;
        failures += 1;
    }
}

async fn dial_once(network: &NetworkHandle, address: &NodeAddress) -> Result<NodeId, DialError> {
    let unreachable = |why: &str| DialError::Unreachable(why.to_owned());
    let target = match public_url(address) {
        // A load balancer may choose any member. The gate checks that it is one.
        Some(_) => address.multiaddr().parse().ok(),
        None => dial_address(address),
    };
    let target = target.ok_or_else(|| unreachable("not an address of a node"))?;
    match timeout(DIAL_TIMEOUT, network.dial(target)).await {
        Ok(outcome) => outcome,
        // A WebSocket that gets no connection fails sooner, so something has answered, and is busy.
        Err(_) if public_url(address).is_some() => Err(DialError::TurnedAway(TIMED_OUT.to_owned())),
        Err(_) => Err(unreachable(TIMED_OUT)),
    }
}

/// Describes why a dial failed, without naming the address. Unless it was silent, it is probed for another service.
async fn cause(address: &NodeAddress, error: &DialError) -> String {
    match error {
        DialError::Unreachable(text) | DialError::TurnedAway(text) => {
            if public_url(address).is_some() {
                let without_address = text.split_once(": ").map(|(_, cause)| cause);
                return without_address.unwrap_or(text).to_owned();
            }
            if text != TIMED_OUT
                && let Some(address) = dial_address(address)
                && let Some(server) = identify_server(&address).await
            {
                return format!("{server} answers there, and no member");
            }
            text.rsplit(": ").next().unwrap_or(text).to_owned()
        }
        DialError::WrongNode(_) => "another node answers there".to_owned(),
        other => other.to_string(),
    }
}

/// The URL for which a ticket's address stands, if it is a web address.
pub(crate) fn public_url(address: &NodeAddress) -> Option<Url> {
    let address: Multiaddr = address.multiaddr().parse().ok()?;
    web_url(&address)
}

fn dial_address(address: &NodeAddress) -> Option<Multiaddr> {
    with_peer_id(address.multiaddr(), &address.node())
}

/// Appends the peer id that a dial expects.
pub(crate) fn with_peer_id(address: impl Display, node: &NodeId) -> Option<Multiaddr> {
    format!("{address}/p2p/{}", node.peer_id()?).parse().ok()
}

/// How long a newcomer listens. A member redials the addresses in its setting `mesh.bootstrap` more often than this.
pub(crate) const LISTEN_FOR: Duration = Duration::from_secs(60);
const TIMED_OUT: &str = "timed out";
const REDIAL_AFTER: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const HEAD_START: Duration = Duration::from_secs(1);
const DIAL_TIMEOUT: Duration = Duration::from_secs(6);
const RETRY_BUSY_FOR: Duration = Duration::from_secs(30);
const RETRY_PROXY_FOR: Duration = Duration::from_secs(4);
const BACKOFF: Backoff = Backoff {
    first: Duration::from_millis(500),
    max: Duration::from_secs(4),
};
/// The maximum number of addresses that are tried for one ticket, including those that refusals name.
const ADDRESSES_MAX: usize = 12;

#[derive(Debug, Error)]
pub(crate) enum JoinError {
    #[error(transparent)]
    Ticket(#[from] TicketError),
    #[error("refused: {0}")]
    Refused(AdmissionRefusal),
    #[error("refused: {0}")]
    UnknownRefusal(String),
    /// No member was reached. The list has each address that was tried, with its error.
    #[error("no member of the cluster answers at {}", .0.join(", "))]
    Unreachable(Vec<String>),
    #[error("no member has connected")]
    NotDialed,
    #[error(
        "a member has connected, but only the node that printed this ticket admits with it: name this machine in `mesh.bootstrap` there, or use a ticket from `sudo attic-node invite --open`"
    )]
    DialedByOther,
    #[error(transparent)]
    Network(#[from] NetworkStartError),
}
