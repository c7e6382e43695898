//! Redeems a ticket for a charter at a member that admits this node.
//!
//! The newcomer dials the ticket's addresses from a temporary network with no listeners. Admission
//! happens in the handshake, so a successful dial makes the node a member.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::Multiaddr;
use attic_p2p::identity::Identity;
use attic_p2p::ids::NodeId;
use attic_p2p::membership::address::Address;
use attic_p2p::membership::gate::{MemberGate, Standing};
use attic_p2p::membership::hello::Refusal;
use attic_p2p::membership::sealing::OpeningKey;
use attic_p2p::membership::ticket::{Ticket, TicketError};
use attic_p2p::network::{DialError, Network, NetworkOptions, StartError};
use thiserror::Error;
use tokio::time::timeout;

use crate::cluster::files::{Charter, ClusterFiles};
use crate::cluster::members::{Door, JOIN_PATIENCE, Members, now};
use crate::cluster::query::with_peer_id;
use crate::sys::random::random;

pub(crate) struct Admitted {
    pub(crate) charter: Charter,
    /// The admitting member.
    pub(crate) by: NodeId,
    /// Addresses of members.
    pub(crate) addresses: Vec<Multiaddr>,
}

/// Asks the nodes that `ticket` names, one after the other, to let this node in.
///
/// Dropping the future leaves nothing behind but, maybe, a counted use of the ticket, which a
/// second attempt does not count again.
pub(crate) async fn ask_in(
    identity: &Identity,
    files: &ClusterFiles,
    ticket: &Ticket,
) -> Result<Admitted, JoinError> {
    ticket.check(now())?;
    let sealing_key = OpeningKey::of(identity).sealing_key();
    let own = ticket.certify(identity.node_id(), sealing_key, now(), random());
    let standing = own.map_or_else(|| Standing::Joining(ticket.key().clone()), Standing::Member);
    let (genesis, addresses) = (ticket.genesis().clone(), ticket.addresses());
    let members = Members::new(identity, files.clone(), genesis.clone(), standing, None);
    let members = Arc::new(members);
    let gate = MemberGate::new(Door(Arc::clone(&members)));
    let through_relays = |address: &Address| address.multiaddr().contains("/p2p-circuit");
    let options = NetworkOptions {
        // A relay address in the ticket implies that the relay is needed.
        relay_client: addresses.iter().any(through_relays),
        seed: u64::from_le_bytes(random()),
        ..NetworkOptions::default()
    };
    // Events stay queued: this network serves no requests.
    let (network, _inbox) = Network::start(options, Arc::new(gate), identity.clone())?;
    let asked = timeout(JOIN_PATIENCE, ask_all(&network, &members, addresses)).await;
    network.shutdown().await;
    let by = asked.map_err(|_| nobody_at(addresses))??;
    let malformed = JoinError::Refused(Refusal::Malformed);
    Ok(Admitted {
        charter: Charter {
            genesis,
            certificate: members.certificate().ok_or(malformed)?,
            cluster_key: None,
        },
        by,
        addresses: addresses.iter().filter_map(dialable).collect(),
    })
}

/// Dials until a member admits this node. Issuers named in refusals are tried last.
async fn ask_all(
    network: &Network,
    members: &Members,
    addresses: &[Address],
) -> Result<NodeId, JoinError> {
    let mut queue: Vec<Address> = addresses.to_vec();
    let mut refusal = None;
    let mut tried = 0;
    while tried < queue.len() && tried < ADDRESSES_MAX {
        let address = queue[tried].clone();
        tried += 1;
        let Some(target) = dialable(&address) else {
            continue;
        };
        // An unresponsive address must not use up the time of the others.
        let dialed = timeout(DIAL_PATIENCE, network.dial(target)).await;
        match dialed.unwrap_or(Err(DialError::Unavailable)) {
            Ok(node) => return Ok(node),
            Err(DialError::Refused(reason)) => {
                let mut refusals = members.refusals().into_iter();
                let why = refusals.find_map(|(node, why)| (node == address.node()).then_some(why));
                if let Some(Refusal::NotAnIssuer { issuers }) = &why {
                    queue.extend(issuers.iter().cloned());
                }
                let why = why.map_or(JoinError::Unclear(reason.to_string()), JoinError::Refused);
                refusal = Some(why);
            }
            Err(error) => tracing::debug!(%error, address = %address, "not reached"),
        }
    }
    Err(refusal.unwrap_or_else(|| nobody_at(&queue)))
}

fn dialable(address: &Address) -> Option<Multiaddr> {
    with_peer_id(address.multiaddr(), &address.node())
}

fn nobody_at(addresses: &[Address]) -> JoinError {
    let text = |address: &Address| address.multiaddr().to_owned();
    JoinError::Nobody(addresses.iter().map(text).collect())
}

/// Timeout per address. [`JOIN_PATIENCE`] bounds the total.
const DIAL_PATIENCE: Duration = Duration::from_secs(6);

/// Most addresses that are tried for one ticket.
const ADDRESSES_MAX: usize = 12;

/// Why a node was not let in.
#[derive(Debug, Error)]
pub(crate) enum JoinError {
    #[error(transparent)]
    Ticket(#[from] TicketError),
    #[error("refused: {0}")]
    Refused(Refusal),
    /// A node refused with an unrecognized reason.
    #[error("refused: {0}")]
    Unclear(String),
    #[error("no member of the cluster answers at {}", .0.join(", "))]
    Nobody(Vec<String>),
    #[error(transparent)]
    Network(#[from] StartError),
}
