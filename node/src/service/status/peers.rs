//! Builds the admin API's peer list from the members' logs and the state of the network. A large cluster dials most
//! members only on demand.

use std::collections::BTreeMap;
use std::time::Instant;

use attic_p2p::ids::NodeId;
use attic_p2p::membership::certificate::Certificate;
use attic_p2p::membership::hello::AdmissionRefusal;
use attic_p2p::membership::scopes::CachePattern;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::network::{PeerBan, PeerInfo, is_web, web_url};
use attic_p2p::record::CopyPolicy;
use url::Url;

use crate::api::cluster::{PeerRoute, PeerState, PeerView, Role};
use crate::cluster::context::ClusterContext;
use crate::cluster::membership::members::now;
use crate::cluster::network::addresses::own_addresses;
use crate::cluster::network::names::{NodeLabel, agent_string};
use crate::service::Services;
use crate::service::cluster::Cluster;
use crate::service::people;
use crate::sys::clock::unix_now;

/// Lists the other nodes. The list is empty outside a cluster.
pub(crate) fn peer_views(services: &Services) -> Vec<PeerView> {
    let Some(cluster) = services.cluster.get() else {
        return Vec::new();
    };
    let status = cluster.context.network.status();
    let mut nodes: BTreeMap<NodeId, KnownPeerFacts> = BTreeMap::new();
    // Members that left are listed until their certificates expire.
    for (member, at) in cluster.context.view.former_members() {
        if now() <= member.not_after {
            let facts = nodes.entry(member.node).or_default();
            facts.member = Some(member);
            facts.left_at = Some(at.0);
        }
    }
    for member in cluster.context.view.members() {
        let facts = nodes.entry(member.node).or_default();
        facts.member = Some(member);
    }
    // Include admitted nodes that have not written to their log yet.
    for peer in &status.peers {
        nodes.entry(peer.node).or_default().peer = Some(peer);
    }
    for ban in &status.bans {
        nodes.entry(ban.node).or_default().ban = Some(ban);
    }
    for (node, people) in people::by_machine(&cluster) {
        nodes.entry(node).and_modify(|facts| facts.people = people);
    }
    nodes.retain(|node, _| *node != cluster.context.me && !cluster.context.view.is_revoked(*node));
    let view = |(node, facts)| peer_view(&cluster, node, &facts, services.started_at);
    nodes.into_iter().map(view).collect()
}

/// Describes this node in the same form as its peers.
pub(crate) fn own_view(services: &Services) -> Option<PeerView> {
    let cluster = services.cluster.get()?;
    let facts = KnownPeerFacts {
        member: cluster.context.members.effective_certificate(),
        people: people::by_machine(&cluster)
            .remove(&cluster.context.me)
            .unwrap_or_default(),
        ..KnownPeerFacts::default()
    };
    let NodeLabel { name, version, .. } =
        NodeLabel::from_agent(&agent_string(services.local.config.cluster.name.as_deref()));
    Some(PeerView {
        name,
        version,
        address: own_addresses(&cluster.context)
            .first()
            .map(ToString::to_string),
        state: PeerState::Connected,
        admin: cluster.context.members.is_admin(),
        is_self: true,
        shares_store: services.local.nix_store.is_shared(),
        not_dialed: false,
        ..peer_view(&cluster, cluster.context.me, &facts, services.started_at)
    })
}

/// What the logs and the network know about one node.
#[derive(Default)]
struct KnownPeerFacts<'a> {
    member: Option<Certificate>,
    people: Vec<String>,
    left_at: Option<u64>,
    peer: Option<&'a PeerInfo>,
    ban: Option<&'a PeerBan>,
}

/// Describes one node. `behind` and `lacks` count the log segments that this node and the peer miss, `strikes` its
/// recent bans. `quarantined` means that it wrote two logs with one key. `verdict`, its health, is filled in later.
fn peer_view(cluster: &Cluster, node: NodeId, facts: &KnownPeerFacts, started_at: u64) -> PeerView {
    let member = facts.member.as_ref();
    let peer = facts.peer;
    let presented = cluster.context.members.presented_certificate(&node);
    let NodeLabel {
        name,
        version,
        last_seen,
    } = cluster.member.label_of(node);
    let lag = cluster.context.view.lag(node);
    let traffic = cluster.context.exchange.traffic().for_peer(&node);
    // The certificate that the node has presented on a connection may be newer than the one in its log.
    let end = presented
        .as_ref()
        .map(|certificate| certificate.not_after)
        .max(member.map(|certificate| certificate.not_after));
    let end = end.unwrap_or(UnixTime(0));
    let (state, since) = peer_state(&cluster.context, node, facts, started_at);
    let (route, via) = peer_route(&cluster.context, node, peer, &state);
    let address = peer.and_then(|peer| peer.addresses.first().map(ToString::to_string));
    PeerView {
        node,
        name,
        people: facts.people.clone(),
        version,
        address: address.or_else(|| Some(cluster.member.addresses.address_of(&node)?.to_string())),
        direction: peer.map(|peer| peer.direction),
        route,
        url: peer
            .and_then(|peer| url_in_use(&cluster.context, peer))
            .map(String::from),
        via: via.map(|via| via.to_string()),
        via_name: via.map(|via| cluster.member.name_of(via)),
        // A banned member was admitted before, so its version is not the reason.
        needs_upgrade: member.is_some()
            && facts.left_at.is_none()
            && facts.ban.is_none()
            && cluster.context.needs_upgrade(node),
        role: member
            .map(|certificate| certificate.role)
            .or(presented.map(|certificate| certificate.role))
            .unwrap_or(Role::Member),
        read: member
            .map(|certificate| patterns(certificate.scopes.read()))
            .unwrap_or_default(),
        write: member
            .map(|certificate| patterns(certificate.scopes.write()))
            .unwrap_or_default(),
        no_key: cluster.context.is_keyless(node),
        admin: facts.left_at.is_none() && cluster.context.members.view().is_admin(&node),
        pending: cluster.context.view.has_pending_rights(node),
        is_self: false,
        last_seen: peer.map(|_| unix_now()).or(last_seen),
        since,
        rtt_ms: peer.and_then(|peer| Some(peer.rtt?.as_secs_f64() * 1000.0)),
        sent_bytes: traffic.sent,
        received_bytes: traffic.received,
        behind: lag.map(|lag| lag.behind),
        lacks: lag.map(|lag| lag.peer_missing),
        strikes: cluster.context.exchange.strikes(&node),
        quarantined: cluster.context.view.has_forked(node),
        temporary: cluster.context.view.is_temporary(node),
        log_too_long: cluster.context.view.is_too_long(node),
        shares_store: peer.is_some() && cluster.sources.nix_stores.has_offer_of(&node),
        keeps_all: cluster.context.view.copy_policy(node) == CopyPolicy::All,
        paused: cluster.context.view.is_paused(node),
        not_dialed: state == PeerState::not_dialed(),
        state,
        certificate_expires: end.0,
        verdict: None,
    }
}

/// Returns the state and the Unix time at which it began. If that is unknown, it is this node's start time.
fn peer_state(
    context: &ClusterContext,
    node: NodeId,
    facts: &KnownPeerFacts,
    started_at: u64,
) -> (PeerState, u64) {
    match (facts.peer, facts.ban, facts.left_at) {
        (Some(peer), _, _) => {
            let connected = peer.since.elapsed().as_secs();
            (PeerState::Connected, unix_now().saturating_sub(connected))
        }
        (None, Some(ban), _) => {
            let left = ban.until.saturating_duration_since(Instant::now());
            let state = PeerState::Banned {
                banned_until: unix_now() + left.as_secs(),
                reason: ban.why.clone(),
            };
            (state, started_at)
        }
        (None, None, Some(left_at)) => (PeerState::Left { left_at }, left_at),
        (None, None, None) => {
            let reason = away_reason(context, node, facts.member.as_ref());
            if reason.is_none() && context.network.status().is_on_demand(&node) {
                return (PeerState::not_dialed(), started_at);
            }
            (PeerState::Away { reason }, started_at)
        }
    }
}

/// Returns how the node is reached, and the member that relays for it or, if it is out of reach, is connected to it.
fn peer_route(
    context: &ClusterContext,
    node: NodeId,
    peer: Option<&PeerInfo>,
    state: &PeerState,
) -> (Option<PeerRoute>, Option<NodeId>) {
    match (peer, state) {
        (Some(peer), _) if peer.relay.is_some() => (Some(PeerRoute::Relayed), peer.relay),
        (Some(_), _) => (Some(PeerRoute::Direct), None),
        (None, PeerState::Away { reason: None }) => {
            let seen_by = context.seen_by(&node);
            (seen_by.and(Some(PeerRoute::OutOfReach)), seen_by)
        }
        (None, _) => (None, None),
    }
}

/// Returns the public URL through which the connection runs: the peer's if this node has dialed, and else its own.
fn url_in_use(context: &ClusterContext, peer: &PeerInfo) -> Option<Url> {
    let address = peer.addresses.first().filter(|address| is_web(address))?;
    web_url(address).or_else(|| context.local.config.http.public_url.clone())
}

/// Explains why a member is disconnected, if the cause is a refusal or an expired certificate on either side.
fn away_reason(
    context: &ClusterContext,
    node: NodeId,
    member: Option<&Certificate>,
) -> Option<String> {
    let members = &context.members;
    let has_lapsed = |certificate: &Certificate| members.view().has_lapsed(certificate, now());
    let own = members.effective_certificate();
    let own_end = UnixTime(members.certificate_expires());
    // `end` is the expiry of the certificate that is to blame, which may be this node's or the member's.
    let mut refusals = members.refusals().into_iter();
    let end = match refusals.find(|(by, _)| *by == node) {
        Some((_, AdmissionRefusal::Expired { not_after })) => not_after,
        // Revoked peers are not listed, so this refusal is about this node.
        Some((_, AdmissionRefusal::Revoked)) => {
            return Some("it reports that this node is revoked".into());
        }
        Some((_, refusal)) => return Some(refusal.to_string()),
        None if own.is_some_and(|own| has_lapsed(&own)) => own_end,
        None => member.filter(|member| has_lapsed(member))?.not_after,
    };
    let expired = format!("certificate expired at {end}: an administrator renews it");
    Some(if end == own_end {
        format!("this node's {expired} when it can be reached")
    } else {
        format!("its {expired}")
    })
}

pub(crate) fn patterns(patterns: &[CachePattern]) -> Vec<String> {
    patterns.iter().map(ToString::to_string).collect()
}
