//! Relayed connections (gating, no bulk streams, hole punching) and reachability detection.

use std::sync::Arc;

use attic_p2p::bulk::OpenError;
use attic_p2p::control::RESPONSE_LEN_MAX;
use attic_p2p::gate::{Gate, GateResponse, Refusal};
use attic_p2p::identity::Identity;
use attic_p2p::ids::NodeId;
use attic_p2p::network::{DialError, NetworkEvent, NetworkOptions};
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, ready};
use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;

use crate::network::{Node, PasswordGate, eventually, options};

/// Admits every peer and echoes its hello.
struct EchoGate;

impl Gate for EchoGate {
    fn hello(&self, _: NodeId) -> Vec<u8> {
        b"word".into()
    }

    fn respond(&self, _: NodeId, hello: &[u8]) -> BoxFuture<'_, GateResponse> {
        let reply = hello.into();
        ready(GateResponse { reply, admit: true }).boxed()
    }

    fn accept(&self, _: NodeId, _: &[u8]) -> Result<(), Refusal> {
        Ok(())
    }
}

async fn relay() -> Node {
    let options = NetworkOptions {
        relay_server: true,
        ..options()
    };
    Node::with(1, options, Arc::new(EchoGate)).await
}

/// A node behind `relay`, and its circuit address.
async fn behind(relay: &Node, seed: u8, gate: impl Gate, punching: bool) -> (Node, Multiaddr) {
    let options = NetworkOptions {
        relays: vec![relay.address.clone()],
        hole_punching: punching,
        ..options()
    };
    let node = Node::with(seed, options, Arc::new(gate)).await;
    let circuit = relay.address.clone().with(Protocol::P2pCircuit);
    eventually(async || node.network.listen_addresses().contains(&circuit)).await;
    let peer = node.id.peer_id().unwrap();
    (node, circuit.with(Protocol::P2p(peer)))
}

/// A relay, and two nodes that met through it.
async fn relayed_pair(punching: bool) -> (Node, Node, Node) {
    let relay = relay().await;
    let (mut a, address) = behind(&relay, 2, PasswordGate("word"), punching).await;
    let (b, _) = behind(&relay, 3, PasswordGate("word"), punching).await;
    assert_eq!(b.network.dial(address).await, Ok(a.id));
    a.up(b.id).await;
    (relay, a, b)
}

fn is_relayed(node: &Node, peer: NodeId) -> Option<bool> {
    let peers = node.network.peers();
    let info = peers.iter().find(|info| info.node == peer)?;
    Some(info.relayed)
}

#[tokio::test]
async fn nodes_meet_through_a_relay_and_bulk_stays_out() {
    let (relay, mut a, b) = relayed_pair(false).await;
    for (node, peer) in [(&a, b.id), (&b, a.id)] {
        eventually(async || is_relayed(node, peer) == Some(true)).await;
        assert_eq!(is_relayed(node, relay.id), Some(false));
    }
    assert_eq!(b.ask(&mut a, Some("hi".into())).await, Ok("hi".into()));
    let opened = b.network.open_bulk(a.id).await;
    assert!(matches!(opened, Err(OpenError::NotConnected)), "{opened:?}");
    eventually(async || relay.network.status().counters.circuits_carried == 1).await;
    assert_eq!(b.network.status().counters.punched, 0);
}

/// A node's gate still refuses a stranger that the relay admitted.
#[tokio::test]
async fn a_stranger_gets_no_further_through_a_relay_than_without() {
    let relay = relay().await;
    let (mut a, address) = behind(&relay, 2, PasswordGate("word"), true).await;
    let (stranger, _) = behind(&relay, 3, PasswordGate("wort"), true).await;
    let dialed = stranger.network.dial(address).await;
    let refusal = Refusal::new("they do not like our word");
    assert_eq!(dialed, Err(DialError::Refused(refusal)));
    eventually(async || relay.network.status().counters.circuits_carried >= 1).await;
    eventually(async || a.network.status().counters.inbound_failed >= 1).await;
    assert_eq!(is_relayed(&a, stranger.id), None);
    assert_eq!(is_relayed(&stranger, a.id), None);
    while let Ok(event) = a.events.try_recv() {
        let text = format!("{event:?}");
        assert!(!text.contains(&format!("{:?}", stranger.id)), "{text}");
    }
}

/// There is no NAT here, so this tests only the hole-punching protocol.
#[tokio::test]
async fn nodes_that_met_through_a_relay_do_without_it_when_they_can() {
    let (_relay, a, b) = relayed_pair(true).await;
    for (node, peer) in [(&a, b.id), (&b, a.id)] {
        eventually(async || is_relayed(node, peer) == Some(false)).await;
    }
    eventually(async || b.network.open_bulk(a.id).await.is_ok()).await;
    let punched = |node: &Node| node.network.status().counters.punched;
    eventually(async || punched(&a) + punched(&b) >= 1).await;
}

/// A node without relays fails a circuit dial without attempting it.
#[tokio::test]
async fn circuits_are_off_unless_asked_for() {
    let relay = relay().await;
    let (_a, address) = behind(&relay, 2, PasswordGate("word"), false).await;
    let plain = Node::with(3, options(), Arc::new(PasswordGate("word"))).await;
    plain.fails_to_reach(address).await;
    assert_eq!(relay.network.status().counters.circuits_carried, 0);
}

/// The dial-back confirms the address without disconnecting the peer. Node id order decides which
/// side closes a connection, so both orders are tested.
#[tokio::test]
async fn nodes_find_out_for_each_other_which_addresses_can_be_reached() {
    let options = || NetworkOptions {
        autonat: true,
        ..options()
    };
    for [client, asked] in [[1, 2], [2, 1]] {
        let mut client = Node::with(client, options(), Arc::new(PasswordGate("word"))).await;
        let asked = Node::with(asked, options(), Arc::new(PasswordGate("word"))).await;
        let dialed = client.network.dial(asked.address.clone()).await;
        assert_eq!(dialed, Ok(asked.id));
        client.up(asked.id).await;
        eventually(async || client.network.status().counters.confirmed > 0).await;
        for (node, peer) in [(&client, asked.id), (&asked, client.id)] {
            eventually(async || {
                let peers = node.network.peers();
                let peer = peers.iter().find(|info| info.node == peer);
                peer.is_some_and(|peer| peer.connections == 1)
            })
            .await;
        }
        while let Ok(event) = client.events.try_recv() {
            let is_down = matches!(event, NetworkEvent::PeerDown { .. });
            assert!(!is_down, "{event:?}");
        }
    }
}

/// Regression: dials to offline nodes counted as connections. After 30 per node or 60 per address
/// (a whole office), the relay refused everything for minutes.
#[tokio::test]
async fn dials_to_offline_nodes_do_not_exhaust_relay_limits() {
    let relay = relay().await;
    let (a, address) = behind(&relay, 2, PasswordGate("word"), false).await;
    let (b, _) = behind(&relay, 3, PasswordGate("word"), false).await;
    for seed in 100..170 {
        let off = Identity::from_seed([seed; 32]).peer_id();
        let circuit = relay.address.clone().with(Protocol::P2pCircuit);
        b.fails_to_reach(circuit.with(Protocol::P2p(off))).await;
    }
    assert_eq!(b.network.dial(address).await, Ok(a.id));
}

/// Circuits ended after 4 MiB, both directions together: less than a log that a new member fetches.
#[tokio::test]
async fn a_relay_carries_long_logs() {
    let (_relay, mut a, b) = relayed_pair(false).await;
    let answer = Bytes::from(vec![7; RESPONSE_LEN_MAX]);
    for _ in 0..(16 << 20) / RESPONSE_LEN_MAX {
        let answered = b.ask(&mut a, Some(answer.clone())).await;
        assert!(answered.as_ref() == Ok(&answer), "{:?}", answered.err());
    }
}
