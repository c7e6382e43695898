//! Remembers the addresses of peers, and selects the addresses that this node publishes in tickets and in its log.
//!
//! A *public* address is a host name or an internet IP address. It is *likely public* if it is direct and not IPv6.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use attic_p2p::Multiaddr;
use attic_p2p::fetch::SourceTier;
use attic_p2p::ids::NodeId;
use attic_p2p::membership::ticket::Ticket;
use attic_p2p::network::{PeerInfo, is_circuit, is_named, is_public, is_web};
use attic_p2p::record::{MemberContact, RelayHubReason};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::cluster::context::ClusterContext;
use crate::cluster::membership::join::with_peer_id;
use crate::cluster::network::names::agent_string;
use crate::cluster::network::web::own_web_address;
use crate::config::ClusterConfig;
use crate::sys::interfaces::{self, AddressRank};

/// The addresses of up to [`PEERS_MAX`] peers. A change notifies `added`, and a job then saves the book to
/// `cluster/peers`, so that the peers can be dialed after a restart, from any network.
pub(crate) struct AddressBook {
    peers: Mutex<BTreeMap<NodeId, PeerAddresses>>,
    pub(crate) added: Notify,
}

#[derive(Clone, Default, PartialEq)]
struct PeerAddresses {
    /// An address with a host name, which still leads to the peer after its IP address has changed.
    named: Option<Multiaddr>,
    /// The address of its public URL.
    web: Option<Multiaddr>,
    /// The others. The one at which the peer was last reached comes last.
    numeric: Vec<Multiaddr>,
}

impl AddressBook {
    /// Restores the book from `saved`, which is the result of [`AddressBook::remembered`] in an earlier run.
    pub(crate) fn new(saved: &[Multiaddr]) -> Self {
        let book = Self {
            peers: Mutex::default(),
            added: Notify::new(),
        };
        for full_address in saved {
            if let Some((address, node)) = full_address.to_string().rsplit_once("/p2p/")
                && let (Ok(node), Ok(address)) = (node.parse(), address.parse())
            {
                book.remember(node, address);
            }
        }
        book
    }

    pub(crate) fn remember(&self, node: NodeId, address: Multiaddr) {
        self.update(node, |known| {
            if is_web(&address) {
                known.web = Some(address);
                return;
            }
            if is_named(&address) {
                known.named = Some(address);
                return;
            }
            known.numeric.retain(|other| *other != address);
            known.numeric.push(address);
            if known.numeric.len() > NUMERIC_MAX {
                known.numeric.remove(0);
            }
        });
    }

    /// Adds the addresses at which a peer says that it listens. They displace the oldest of the others.
    pub(crate) fn remember_advertised(&self, node: NodeId, mut advertised: Vec<Multiaddr>) {
        let web = advertised.iter().find(|address| is_web(address)).cloned();
        advertised.retain(|address| {
            AddressScope::of(address) == AddressScope::Routed && ip_of(address).is_some()
        });
        advertised.truncate(NUMERIC_MAX - 2);
        self.update(node, |known| {
            known.web = web;
            let last = known.numeric.pop();
            advertised.retain(|address| Some(address) != last.as_ref());
            known.numeric.retain(|other| !advertised.contains(other));
            known.numeric.extend(advertised.into_iter().chain(last));
            let excess = known.numeric.len().saturating_sub(NUMERIC_MAX);
            known.numeric.drain(..excess);
        });
    }

    fn update(&self, node: NodeId, change: impl FnOnce(&mut PeerAddresses)) {
        let mut peers = self.peers.lock();
        if peers.len() >= PEERS_MAX && !peers.contains_key(&node) {
            return;
        }
        let known = peers.entry(node).or_default();
        let before = known.clone();
        change(known);
        if *known != before {
            self.added.notify_one();
        }
    }

    /// Returns the address at which a peer was last reached.
    pub(crate) fn address_of(&self, node: &NodeId) -> Option<Multiaddr> {
        self.peers.lock().get(node)?.numeric.last().cloned()
    }

    pub(crate) fn remembered(&self) -> Vec<Multiaddr> {
        let mut all = Vec::new();
        for (node, known) in self.peers.lock().iter() {
            let addresses = known.web.iter().chain(&known.named).chain(&known.numeric);
            all.extend(addresses.filter_map(|address| with_peer_id(address, node)));
        }
        all
    }

    /// Returns the address at which each peer was last reached.
    pub(crate) fn all(&self) -> BTreeMap<NodeId, Multiaddr> {
        let peers = self.peers.lock();
        peers
            .iter()
            .filter_map(|(node, known)| Some((*node, known.numeric.last()?.clone())))
            .collect()
    }

    pub(crate) fn retain(&self, keep: impl Fn(&NodeId) -> bool) {
        // `keep` may wait for the lock on the cluster's state, so it runs without this one.
        let nodes: Vec<NodeId> = self.peers.lock().keys().copied().collect();
        for node in nodes.iter().filter(|node| !keep(node)) {
            self.peers.lock().remove(node);
        }
    }
}

/// Returns this node's TCP addresses, the best first, because tickets and contact records can carry only a few. The
/// configured ones come first, then one public address of each IP version, then those that other machines most likely
/// reach. Minor addresses, such as those of container bridges, are left out if there are other direct ones.
pub(crate) fn own_addresses(context: &ClusterContext) -> Vec<Multiaddr> {
    let announced = parse_all(&context.local.config.cluster.announce);
    // The network's list includes the announced addresses.
    let mut others = context.network.listen_addresses();
    others.retain(|address| !announced.contains(address) && !is_web(address));
    let ranks = interfaces::rank_addresses();
    let rank = |address: &Multiaddr| ip_of(address).and_then(|ip| ranks.get(&ip).copied());
    // The ranks order the interfaces by their use to others. A relay's address, or one that peers saw, has none.
    others.sort_by_cached_key(|address| {
        let rank = rank(address).unwrap_or(AddressRank::EXTERNAL);
        (rank, is_circuit(address))
    });
    let mut all = keep_widest_scope([announced.clone(), others].concat());
    let is_minor = |address: &Multiaddr| {
        !announced.contains(address) && rank(address).is_some_and(|rank| rank.is_minor())
    };
    if all
        .iter()
        .any(|address| !is_minor(address) && !is_circuit(address))
    {
        all.retain(|address| !is_minor(address));
    }
    let public = public_addresses(&all);
    all.sort_by_key(|address| (!announced.contains(address), !public.contains(address)));
    all
}

/// Picks the first host name and the first public address of each IP version, or none if no address is likely public.
fn public_addresses(addresses: &[Multiaddr]) -> Vec<Multiaddr> {
    if !addresses.iter().any(is_likely_public) {
        return Vec::new();
    }
    let mut by_kind = BTreeMap::new();
    for address in addresses {
        if is_public(address) && !is_circuit(address) {
            let kind = ip_of(address).map(|ip| ip.is_ipv6());
            by_kind.entry(kind).or_insert_with(|| address.clone());
        }
    }
    by_kind.into_values().collect()
}

/// Returns this node's log record with its name, its addresses, and whether it relays for others.
pub(crate) fn own_contact(context: &ClusterContext) -> MemberContact {
    let config = &context.local.config.cluster;
    let mut addresses = own_addresses(context);
    if let Some(web) = own_web_address(&context.local.config) {
        addresses.insert(addresses.len().min(1), web);
    }
    let hub = match config.relay_server {
        Some(true) => Some(RelayHubReason::Configured),
        None if !config.announce.is_empty() || addresses.iter().any(is_likely_public) => {
            Some(RelayHubReason::Public)
        }
        Some(false) | None => None,
    };
    MemberContact::new(&agent_string(config.name.as_deref()), addresses, hub)
}

/// Returns the candidates for a ticket, which keeps only the first `Ticket::ADDRESSES_MAX`. This node's best addresses
/// come first. Other members follow, the most reachable first, since any of them can redeem a ticket of unlimited uses.
pub(crate) fn ticket_addresses(
    context: &ClusterContext,
    book: &AddressBook,
) -> Vec<(NodeId, Multiaddr)> {
    let mut others = Vec::new();
    // A connected peer contributes one circuit and its best direct address, or, if that is public, one of each kind.
    for peer in context.network.peers() {
        let (circuits, direct): (Vec<_>, _) = peer_addresses(&peer)
            .into_iter()
            .filter(|address| !is_web(address))
            .partition(is_circuit);
        let best = direct
            .iter()
            .min_by_key(|address| AddressDialRank::of(&peer, address));
        if let Some(best) = best {
            let reach = AddressDialRank::of(&peer, best);
            let mut chosen = vec![best.clone()];
            let public = public_addresses(&[&chosen[..], &direct].concat());
            if reach <= AddressDialRank::Public && !public.is_empty() {
                chosen = public;
            }
            others.push((reach, peer.node, chosen));
        }
        for circuit in circuits.into_iter().take(1) {
            others.push((
                AddressDialRank::of(&peer, &circuit),
                peer.node,
                vec![circuit],
            ));
        }
    }
    // A temporary member is a CI job, which will be gone when the ticket is used.
    others.retain(|(_, node, _)| !context.view.is_temporary(*node));
    // One member with a public address but no open connection is included too, because it may only be restarting.
    let offline = context.view.members().into_iter().find_map(|member| {
        let node = member.node;
        if context.is_connected(&node) || context.view.is_temporary(node) {
            return None;
        }
        let reached_at = book.address_of(&node);
        let mut known = vec![reached_at.filter(is_public)?];
        if let Some(contact) = context.view.directory().contact(node) {
            known.extend(contact.addresses.iter().filter(|at| !is_web(at)).cloned());
        }
        let chosen = public_addresses(&known);
        (!chosen.is_empty()).then_some((AddressDialRank::PublicOffline, node, chosen))
    });
    others.extend(offline);
    others.sort_by_key(|(reach, ..)| *reach);

    let mut own = own_addresses(context);
    let first_own_count = public_addresses(&own).len().max(1).min(own.len());
    let later_own = own.split_off(first_own_count);
    // `own` now has this node's public addresses, or else its best one. Its next address may be the only one in the
    // newcomer's network, so `later_own` starts at the ticket's last slot, unless the first other member needs that.
    let first_other_count = others.first().map_or(0, |(.., addresses)| addresses.len());
    let insert_at = (first_own_count + first_other_count).max(Ticket::ADDRESSES_MAX - 1);
    let with_own_id = |address| (context.me, address);
    let mut all: Vec<_> = own.into_iter().map(with_own_id).collect();
    for (_, node, addresses) in others {
        all.extend(addresses.into_iter().map(|address| (node, address)));
    }
    let insert_at = insert_at.min(all.len());
    all.splice(insert_at..insert_at, later_own.into_iter().map(with_own_id));
    all
}

/// Returns this node's web address, or else that of another member, of a connected one if possible.
pub(crate) fn best_web_address(
    context: &ClusterContext,
    book: &AddressBook,
) -> Option<(NodeId, Multiaddr)> {
    if let Some(own) = own_web_address(&context.local.config) {
        return Some((context.me, own));
    }
    let mut all = Vec::new();
    for (node, known) in book.peers.lock().iter() {
        all.extend(known.web.clone().map(|address| (*node, address)));
    }
    all.retain(|(node, _)| !context.view.is_temporary(*node));
    all.into_iter()
        .min_by_key(|(node, _)| !context.is_connected(node))
}

/// How likely it is that a peer's address can be dialed from another network, the most likely first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AddressDialRank {
    /// The address is public, and this node has dialed it from outside the peer's LAN.
    PublicRemote,
    /// The address is likely public, but was dialed only from within the LAN. A `Public` one was not dialed at all.
    PublicDialed,
    Public,
    /// The address is public, but its member is not connected.
    PublicOffline,
    /// The address is private, but this node has dialed it from outside the peer's LAN, as through a VPN.
    PrivateRemote,
    Local,
    /// The member is connected through a relay, so its address has not worked from here.
    Failed,
}

impl AddressDialRank {
    fn of(peer: &PeerInfo, address: &Multiaddr) -> Self {
        let is_dialed = peer.is_dialable && peer.addresses.first() == Some(address);
        let is_remote = is_dialed && peer.tier != SourceTier::Lan;
        if peer.relay.is_some() {
            Self::Failed
        } else if is_remote && is_public(address) {
            Self::PublicRemote
        } else if is_remote {
            Self::PrivateRemote
        } else if !is_likely_public(address) {
            Self::Local
        } else if is_dialed {
            Self::PublicDialed
        } else {
            Self::Public
        }
    }
}

/// Returns whether outsiders can probably dial `address`. A public IPv6 address does not count, because machines behind
/// a router's firewall have those too.
pub(crate) fn is_likely_public(address: &Multiaddr) -> bool {
    is_public(address) && !is_circuit(address) && ip_of(address).is_none_or(|ip| ip.is_ipv4())
}

/// Returns the address at which a member in another network could dial this machine if it listened on `listen`.
pub(crate) fn outside_address(
    config: &ClusterConfig,
    listen: Option<SocketAddr>,
) -> Option<Multiaddr> {
    let listen = listen.filter(|listen| listen.port() != 0)?;
    if let Some(announced) = parse_all(&config.announce).into_iter().next() {
        return Some(announced);
    }
    let is_bound = |ip: &IpAddr| {
        let has_family = listen.is_ipv6() || ip.is_ipv4();
        *ip == listen.ip() || (listen.ip().is_unspecified() && has_family)
    };
    let (ip, _) = interfaces::rank_addresses()
        .into_iter()
        .filter(|(ip, _)| is_bound(ip) && is_public(&Multiaddr::from(*ip)))
        .min_by_key(|(_, rank)| *rank)?;
    format!("{}/tcp/{}", Multiaddr::from(ip), listen.port())
        .parse()
        .ok()
}

pub(crate) fn parse_all(texts: &[String]) -> Vec<Multiaddr> {
    texts.iter().filter_map(|text| text.parse().ok()).collect()
}

/// Returns the addresses at which other nodes can reach a peer, the best first.
pub(crate) fn peer_addresses(peer: &PeerInfo) -> Vec<Multiaddr> {
    // The first address is that of the connection, which cannot always be dialed.
    let not_dialed = usize::from(!peer.is_dialable);
    let mut addresses: Vec<_> = peer.addresses.iter().skip(not_dialed).cloned().collect();
    // A peer lists the addresses of all its interfaces. The one that it connects from is known not to be internal.
    let seen_at = peer.addresses.first().and_then(ip_of);
    addresses.sort_by_cached_key(|address| ip_of(address) != seen_at);
    keep_widest_scope(addresses)
}

/// Returns the IP address in `address`, or `None` for a relayed address, a web address or a host name.
fn ip_of(address: &Multiaddr) -> Option<IpAddr> {
    if is_circuit(address) || is_web(address) {
        return None;
    }
    address.to_string().split('/').nth(2)?.parse().ok()
}

/// Sorts addresses in dial order and deduplicates them. Drops loopback and link-local ones if wider ones exist.
fn keep_widest_scope(mut addresses: Vec<Multiaddr>) -> Vec<Multiaddr> {
    addresses.sort_by_key(AddressScope::of);
    addresses.dedup();
    let widest = addresses
        .first()
        .map_or(AddressScope::Routed, AddressScope::of);
    addresses.retain(|address| AddressScope::of(address) == widest);
    addresses
}

/// How far an address is valid: across routers, on one link, or on one host. The widest scope comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AddressScope {
    Routed,
    Link,
    Host,
}

impl AddressScope {
    pub(crate) fn of(address: &Multiaddr) -> Self {
        let text = address.to_string();
        let scopes = [
            ("/ip4/127.", Self::Host),
            ("/ip6/::1/", Self::Host),
            ("/ip4/169.254.", Self::Link),
            ("/ip6/fe80:", Self::Link),
        ];
        let scope = scopes.iter().find(|(prefix, _)| text.starts_with(prefix));
        scope.map_or(Self::Routed, |(_, address_scope)| *address_scope)
    }
}

const PEERS_MAX: usize = 1024;
/// With the host name, these are as many addresses as the dialer keeps for a peer.
const NUMERIC_MAX: usize = 7;

#[cfg(test)]
mod tests {
    use attic_p2p::identity::Identity;

    use super::*;

    fn address(text: &str) -> Multiaddr {
        format!("{text}/tcp/7746").parse().unwrap()
    }

    #[test]
    fn all_addresses_of_a_peer_outlast_a_restart() {
        let node = Identity::from_seed([1; 32]).node_id();
        let [named, private, public, loopback] = [
            "/dns4/example.org",
            "/ip4/10.0.0.1",
            "/ip4/192.0.2.1",
            "/ip4/127.0.0.1",
        ]
        .map(address);
        let book = AddressBook::new(&[]);
        book.remember(node, public.clone());
        let web: Multiaddr = "/dns/example.org/tcp/443/wss".parse().unwrap();
        book.remember_advertised(node, vec![web.clone(), private.clone(), loopback]);
        book.remember(node, named.clone());

        let restarted = AddressBook::new(&book.remembered());
        assert_eq!(restarted.address_of(&node), Some(public.clone()));
        let expected = [web, named, private, public].map(|one| with_peer_id(&one, &node).unwrap());
        assert_eq!(restarted.remembered(), expected);
    }

    #[test]
    fn a_roaming_peer_displaces_its_oldest_addresses() {
        let node = Identity::from_seed([1; 32]).node_id();
        let book = AddressBook::new(&[]);
        let reached = address("/ip4/192.0.2.1");
        book.remember(node, reached.clone());
        for network in 0..20 {
            book.remember_advertised(node, vec![address(&format!("/ip4/10.0.{network}.1"))]);
        }
        let all = book.remembered();
        assert_eq!(all.len(), NUMERIC_MAX);
        assert!(all[0].to_string().starts_with("/ip4/10.0.14.1/"));
        assert_eq!(book.address_of(&node), Some(reached));
    }
}
