//! Finds the addresses of unconnected members through the connected ones.
//!
//! The ticket with which a node joins names only a few members, and mDNS covers one network. While some members are
//! unconnected, a node requests the listen addresses of its peers' peers. It queries each new peer, and a random one
//! after membership changes and with a backoff. The addresses are dialed like mDNS results, and saved on success. If
//! they do not lead to a member, the network seeks it through relays.
//!
//! Replies are untrusted. Only members' addresses are accepted, up to a limit, and loopback or link-local ones only
//! from a peer on this host. A false address costs a failed handshake, but causes no ban, since addresses go stale.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use attic_p2p::Multiaddr;
use attic_p2p::ids::NodeId;
use attic_p2p::network::{NetworkStatus, PeerInfo, is_circuit};
use attic_store::Backoff;
use tokio::time::sleep;

use crate::cluster::context::ClusterContext;
use crate::cluster::network::addresses::{AddressScope, peer_addresses};
use crate::cluster::network::query::{PEER_ADDRESSES_MAX, PEERS_MAX, PeerAddresses};
use crate::cluster::network::request::ListPeers;
use crate::directory::events::{ClusterEvent, EventSubscription};
use crate::sys::random::random;
use crate::sys::task::blocking;
use crate::sys::worker::Worker;

/// The background worker that requests the addresses of unconnected members from peers.
pub(crate) struct PeerExchange {
    context: ClusterContext,
    changes: EventSubscription,
    has_changed: bool,
    /// The peers of the last round, each with the start of its connection, so that a reconnect counts as new.
    queried: BTreeMap<NodeId, Instant>,
    received: ReceivedAddresses,
    /// The number of rounds since the peers last changed, which sets the backoff.
    rounds: u32,
}

impl PeerExchange {
    pub(crate) fn new(context: &ClusterContext) -> Self {
        Self {
            changes: context.events.subscribe(ClusterEvent::PeersChanged),
            context: context.clone(),
            has_changed: false,
            queried: BTreeMap::new(),
            received: ReceivedAddresses::default(),
            rounds: 0,
        }
    }
}

impl Worker for PeerExchange {
    type Error = !;

    fn name(&self) -> &'static str {
        "exchange of peers"
    }

    async fn step(&mut self) -> Result<Duration, !> {
        if std::mem::take(&mut self.has_changed) {
            self.rounds = 0;
            sleep(DEBOUNCE).await;
        }
        let peers = self.context.network.peers();
        for peer in peers_to_query(&mut self.queried, &peers, random_index()) {
            query_peer(&self.context, &peer, &mut self.received).await;
        }
        let pause = BACKOFF.pause(self.rounds);
        self.rounds = self.rounds.saturating_add(1);
        Ok(pause)
    }

    async fn woken(&mut self) {
        self.changes.next().await;
        self.has_changed = true;
    }
}

/// Waits until this node has tried every way to reach the members that its oldest peer is connected to.
///
/// Temporary members (CI jobs) are not awaited: they hand their paths to other members, and often start together.
pub(crate) async fn wait_for_members(context: &ClusterContext) {
    let peers = context.network.peers();
    let Some(peer) = peers.into_iter().min_by_key(|peer| peer.since) else {
        return;
    };
    let mut sought = query_peer(context, &peer, &mut ReceivedAddresses::default()).await;
    sought.retain(|node| !context.view.is_temporary(*node));
    let is_search_over = move |status: &NetworkStatus| {
        !status.is_seeking || sought.iter().all(|node| status.peer(node).is_some())
    };
    context.network.until(is_search_over).await;
}

/// Requests the peers of `peer`, and has the network dial those that this node is missing. Returns those members.
async fn query_peer(
    context: &ClusterContext,
    peer: &PeerInfo,
    received: &mut ReceivedAddresses,
) -> Vec<NodeId> {
    let all = context.clone();
    let missing = blocking(move || missing_members(&all)).await;
    if missing.is_empty() {
        context.sightings.lock().clear();
        return Vec::new();
    }
    let Ok(listed) = context.call(peer.node, ListPeers).await else {
        return Vec::new();
    };
    let seen: Vec<NodeId> = listed
        .iter()
        .map(|other| other.node)
        .filter(|node| missing.contains(node))
        .collect();
    // These sightings say through which peer a member is known to be online.
    *context.sightings.lock() = seen.iter().map(|node| (*node, peer.node)).collect();
    if !seen.is_empty() {
        let addresses = received.accept_reply(peer, &listed, &missing);
        context.network.suggest_addresses(addresses).await;
        context.network.seek(seen.clone()).await;
    }
    seen
}

/// Returns the unconnected members whose addresses are needed. A large cluster dials most members only on demand, and
/// such a member counts only if it has published no addresses. Banned members never count, nor do members that have
/// forked their log. Blocks.
fn missing_members(context: &ClusterContext) -> BTreeSet<NodeId> {
    let status = context.network.status();
    let members = context.view.members().into_iter().map(|member| member.node);
    members
        .filter(|node| *node != context.me && !context.view.has_forked(*node))
        .filter(|node| {
            !status.is_on_demand(node) || context.view.directory().contact(*node).is_none()
        })
        .filter(|node| status.peer(node).is_none())
        .filter(|node| status.bans.iter().all(|ban| ban.node != *node))
        .collect()
}

/// Selects the peers to query: all that have connected since the last call, or else one chosen by `index`.
fn peers_to_query(
    queried: &mut BTreeMap<NodeId, Instant>,
    peers: &[PeerInfo],
    index: usize,
) -> Vec<PeerInfo> {
    let mut chosen = peers.to_vec();
    chosen.retain(|peer| queried.get(&peer.node) != Some(&peer.since));
    if chosen.is_empty() && !peers.is_empty() {
        chosen.push(peers[index % peers.len()].clone());
    }
    *queried = peers.iter().map(|peer| (peer.node, peer.since)).collect();
    chosen
}

/// Builds the reply for `requester`, which lists the other peers with their listen addresses. If there are more than
/// [`PEERS_MAX`], `index` selects a subset.
pub(crate) fn peers_for(requester: NodeId, peers: &[PeerInfo], index: usize) -> Vec<PeerAddresses> {
    let first = index % peers.len().max(1);
    let rotated = peers[first..].iter().chain(&peers[..first]);
    let others = rotated.filter(|peer| peer.node != requester);
    let listening = others.filter_map(|peer| {
        let addresses = truncate_addresses(peer_addresses(peer));
        // A peer that has identified itself without an address can still be reached through a relay.
        (!addresses.is_empty() || !peer.agent.is_empty())
            .then(|| PeerAddresses::new(peer.node, &addresses))
    });
    listening.take(PEERS_MAX).collect()
}

/// Truncates one node's addresses to the limit, but keeps up to [`CIRCUITS_MAX`] relayed ones.
fn truncate_addresses(addresses: Vec<Multiaddr>) -> Vec<Multiaddr> {
    let (circuits, direct): (Vec<_>, Vec<_>) = addresses.into_iter().partition(is_circuit);
    let circuits: Vec<_> = circuits.into_iter().take(CIRCUITS_MAX).collect();
    let direct = direct.into_iter().take(PEER_ADDRESSES_MAX - circuits.len());
    direct.chain(circuits).collect()
}

pub(crate) fn random_index() -> usize {
    usize::from(u16::from_le_bytes(random()))
}

/// The addresses received for members that are still missing.
#[derive(Default)]
struct ReceivedAddresses(BTreeMap<Multiaddr, AddressAttribution>);

struct AddressAttribution {
    member: NodeId,
    first_sender: NodeId,
}

impl ReceivedAddresses {
    /// Returns the addresses of `missing` members in a reply. It accepts at most [`RECEIVED_MAX`] addresses in total
    /// and [`PER_PEER_MAX`] from each peer.
    fn accept_reply(
        &mut self,
        sender: &PeerInfo,
        peers: &[PeerAddresses],
        missing: &BTreeSet<NodeId>,
    ) -> Vec<Multiaddr> {
        let scope = sender.addresses.first().map(AddressScope::of);
        let is_on_this_host = sender.relay.is_none() && scope == Some(AddressScope::Host);
        self.0.retain(|_, report| missing.contains(&report.member));
        let mut accepted = Vec::new();
        for peer in peers.iter().filter(|peer| missing.contains(&peer.node)) {
            accepted.extend(
                peer.multiaddrs()
                    .filter(|address| {
                        is_on_this_host || AddressScope::of(address) == AddressScope::Routed
                    })
                    .filter(|address| self.accept_address(address, peer.node, sender.node)),
            );
        }
        accepted
    }

    /// Records an address unless that exceeds a limit. Returns whether the address may be dialed.
    fn accept_address(&mut self, address: &Multiaddr, member: NodeId, sender: NodeId) -> bool {
        if self.0.contains_key(address) {
            return true;
        }
        let senders = self.0.values().map(|report| report.first_sender);
        let by_sender = senders.filter(|first| *first == sender).count();
        if self.0.len() >= RECEIVED_MAX || by_sender >= PER_PEER_MAX {
            return false;
        }
        let report = AddressAttribution {
            member,
            first_sender: sender,
        };
        self.0.insert(address.clone(), report);
        true
    }
}

/// The pauses between rounds. They start short, because at first a peer may not know a newcomer's address either.
const BACKOFF: Backoff = Backoff {
    first: Duration::from_secs(2),
    max: Duration::from_secs(60),
};
/// This pause after a change lets one request cover several changes.
const DEBOUNCE: Duration = Duration::from_millis(250);
/// The maximum number of relayed addresses that a reply has for one node.
const CIRCUITS_MAX: usize = 2;
/// The maximum number of addresses that are accepted from all peers together.
const RECEIVED_MAX: usize = 4 * PER_PEER_MAX;
/// The maximum number of addresses that are accepted from one peer, which is as many as one reply can have.
const PER_PEER_MAX: usize = PEERS_MAX * PEER_ADDRESSES_MAX;

#[cfg(test)]
mod tests {
    use attic_p2p::fetch::SourceTier;
    use attic_p2p::identity::Identity;
    use attic_p2p::network::ConnectionDirection;

    use super::*;

    fn node(seed: u8) -> NodeId {
        Identity::from_seed([seed; 32]).node_id()
    }

    fn peer(seed: u8, direction: ConnectionDirection, addresses: &[&str]) -> PeerInfo {
        PeerInfo {
            node: node(seed),
            addresses: addresses.iter().map(|text| text.parse().unwrap()).collect(),
            direction,
            since: Instant::now(),
            rtt: None,
            min_rtt: None,
            agent: String::new(),
            connections: 1,
            relay: None,
            is_dialable: direction == ConnectionDirection::Outbound,
            tier: SourceTier::Lan,
        }
    }

    fn addresses(peers: &[PeerAddresses]) -> Vec<String> {
        let addresses = peers.iter().flat_map(PeerAddresses::multiaddrs);
        addresses.map(|address| address.to_string()).collect()
    }

    fn named(seed: u8, address: &str) -> String {
        format!("{address}/p2p/{}", node(seed).peer_id().unwrap())
    }

    #[test]
    fn a_reply_lists_dialable_addresses_except_the_requesters() {
        let listens = "/ip4/10.0.0.2/tcp/7746";
        let peers = [
            peer(
                1,
                ConnectionDirection::Outbound,
                &["/ip4/10.0.0.1/tcp/7746"],
            ),
            peer(
                2,
                ConnectionDirection::Inbound,
                &["/ip4/10.0.0.2/tcp/40000", listens],
            ),
            peer(
                3,
                ConnectionDirection::Outbound,
                &["/ip4/10.0.0.3/tcp/7746"],
            ),
            peer(
                4,
                ConnectionDirection::Inbound,
                &["/ip4/10.0.0.4/tcp/40000"],
            ),
        ];
        let received = peers_for(node(1), &peers, 0);
        let expected = [named(2, listens), named(3, "/ip4/10.0.0.3/tcp/7746")];
        assert_eq!(addresses(&received), expected);
        assert_eq!(peers_for(node(1), &[], 7), []);
    }

    #[test]
    fn the_address_that_a_peer_connects_from_comes_first() {
        let bridge = "/ip4/172.17.0.1/tcp/7746";
        let real = "/ip4/10.0.0.2/tcp/7746";
        let peer = peer(
            2,
            ConnectionDirection::Inbound,
            &["/ip4/10.0.0.2/tcp/40000", bridge, real],
        );
        let received = peers_for(node(1), &[peer], 0);
        assert_eq!(addresses(&received), [named(2, real), named(2, bridge)]);
    }

    #[test]
    fn replies_rotate_through_all_peers() {
        let dialed = |seed| {
            peer(
                seed,
                ConnectionDirection::Outbound,
                &["/ip4/10.0.0.1/tcp/7746"],
            )
        };
        let peers: Vec<_> = (0..200).map(dialed).collect();
        let mut received = BTreeSet::new();
        for index in [0, 50, 100, 150] {
            let some = peers_for(node(250), &peers, index);
            assert_eq!(some.len(), PEERS_MAX);
            received.extend(some.into_iter().map(|peer| peer.node));
        }
        assert_eq!(received.len(), peers.len());
    }

    #[test]
    fn many_direct_addresses_do_not_displace_circuits() {
        let relay = node(9).peer_id().unwrap();
        let circuit = format!("/ip4/10.0.0.9/tcp/1/p2p/{relay}/p2p-circuit");
        let direct = (1..20).map(|port| format!("/ip4/10.0.0.1/tcp/{port}"));
        let all: Vec<String> = direct.chain([circuit.clone()]).collect();
        let all: Vec<&str> = all.iter().map(String::as_str).collect();
        let received = peers_for(node(2), &[peer(1, ConnectionDirection::Outbound, &all)], 0);
        let received = addresses(&received);
        assert_eq!(received.len(), PEER_ADDRESSES_MAX);
        assert_eq!(received.last(), Some(&named(1, &circuit)));
    }

    #[test]
    fn new_peers_are_queried_first_then_a_random_one() {
        let one = peer(1, ConnectionDirection::Inbound, &[]);
        let two = peer(2, ConnectionDirection::Inbound, &[]);
        let mut queried = BTreeMap::new();
        let mut query_peer = |peers: &[PeerInfo], index| -> Vec<NodeId> {
            let peers_to_query = peers_to_query(&mut queried, peers, index);
            peers_to_query.into_iter().map(|peer| peer.node).collect()
        };
        let both = [one.clone(), two.clone()];
        assert_eq!(query_peer(&[], 7), []);
        assert_eq!(query_peer(&both[..1], 0), [one.node]);
        assert_eq!(query_peer(&both, 0), [two.node]);
        assert_eq!(query_peer(&both, 0), [one.node]);
        assert_eq!(query_peer(&both, 3), [two.node]);
        let mut again = one.clone();
        again.since += Duration::from_secs(1);
        assert_eq!(query_peer(&[again, two], 1), [one.node]);
    }

    #[test]
    fn only_missing_members_are_tried_and_narrow_addresses_only_from_this_host() {
        let texts = [
            "/ip4/10.0.0.1/tcp/1",
            "/ip4/127.0.0.1/tcp/1",
            "/ip6/::1/tcp/1",
            "/ip4/169.254.0.1/tcp/1",
            "/ip6/fe80::1/tcp/1",
        ];
        let all: Vec<Multiaddr> = texts.iter().map(|text| text.parse().unwrap()).collect();
        let peers = [node(1), node(2)].map(|node| PeerAddresses::new(node, &all));
        let missing = BTreeSet::from([node(1)]);
        for (address, relayed, expected) in [
            ("/ip4/10.0.0.9/tcp/1", false, 1),
            ("/ip4/127.0.0.2/tcp/1", false, texts.len()),
            ("/ip4/127.0.0.2/tcp/1", true, 1),
        ] {
            let mut sender = peer(9, ConnectionDirection::Inbound, &[address]);
            sender.relay = relayed.then(|| node(8));
            let tried = ReceivedAddresses::default().accept_reply(&sender, &peers, &missing);
            let tried: Vec<_> = tried.iter().map(ToString::to_string).collect();
            let expected: Vec<_> = texts[..expected]
                .iter()
                .map(|text| named(1, text))
                .collect();
            assert_eq!(tried, expected, "{address}");
        }
    }

    #[test]
    fn nodes_that_come_and_go_use_up_no_share() {
        let mut received = ReceivedAddresses::default();
        let sender = peer(0, ConnectionDirection::Inbound, &[]);
        for (port, job) in (1..=RECEIVED_MAX + 1).zip([node(1), node(2)].into_iter().cycle()) {
            let address = format!("/ip4/10.0.0.1/tcp/{port}").parse().unwrap();
            let peers = [PeerAddresses::new(job, &[address])];
            assert_eq!(
                received
                    .accept_reply(&sender, &peers, &BTreeSet::from([job]))
                    .len(),
                1
            );
        }
    }

    #[test]
    fn a_liar_uses_up_its_own_share_and_no_more() {
        let mut received = ReceivedAddresses::default();
        let missing = BTreeSet::from([node(1)]);
        let mut receive = |sender: u8, port: usize| {
            let address = format!("/ip4/10.0.0.{sender}/tcp/{port}").parse().unwrap();
            let peers = [PeerAddresses::new(node(1), &[address])];
            let sender = peer(sender, ConnectionDirection::Inbound, &[]);
            received.accept_reply(&sender, &peers, &missing).len()
        };
        for sender in 2..=5 {
            let accepted = (1..=PER_PEER_MAX + 1).map(|port| receive(sender, port));
            assert_eq!(accepted.sum::<usize>(), PER_PEER_MAX);
            assert_eq!(receive(sender, 1), 1, "known already");
        }
        assert_eq!(receive(6, 1), 0, "enough of all");
    }
}
