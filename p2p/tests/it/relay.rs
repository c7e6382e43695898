//! Relayed connections and reachability detection.

use std::sync::Arc;

use attic_p2p::control::RESPONSE_LEN_MAX;
use attic_p2p::fetch::SourceTier;
use attic_p2p::identity::Identity;
use attic_p2p::ids::NodeId;
use attic_p2p::network::{DialError, NetworkEvent, NetworkOptions, PeerInfo};
use attic_p2p::request_queue::SlotWaitPolicy;
use attic_p2p::transport::gate::{AdmissionGate, GateResponse, RefusalReason};
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, ready};
use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;

use crate::network::{NetworkNode, PasswordGate, eventually, options};

/// Admits every peer and echoes its hello.
struct EchoGate;

impl AdmissionGate for EchoGate {
    fn hello(&self, _: NodeId) -> Vec<u8> {
        b"word".into()
    }

    fn respond(&self, _: NodeId, hello: &[u8]) -> BoxFuture<'_, GateResponse> {
        let reply = hello.into();
        ready(GateResponse { reply, admit: true }).boxed()
    }

    fn accept(&self, _: NodeId, _: &[u8]) -> Result<(), RefusalReason> {
        Ok(())
    }
}

async fn relay(seed: u8) -> NetworkNode {
    let options = NetworkOptions {
        relay_server: true,
        ..options()
    };
    NetworkNode::with(seed, options, Arc::new(EchoGate)).await
}

/// A node that only `relay` reaches, and its circuit address.
async fn node_behind(
    relay: &NetworkNode,
    seed: u8,
    gate: impl AdmissionGate,
) -> (NetworkNode, Multiaddr) {
    let options = NetworkOptions {
        listen: Vec::new(),
        relays: vec![relay.address.clone()],
        ..options()
    };
    let node = NetworkNode::with(seed, options, Arc::new(gate)).await;
    let address = node.address.clone();
    (node, address)
}

/// A relay, and two nodes that met through it.
async fn relayed_pair() -> (NetworkNode, NetworkNode, NetworkNode) {
    let relay = relay(1).await;
    let (mut a, address) = node_behind(&relay, 2, PasswordGate("word")).await;
    let (b, _) = node_behind(&relay, 3, PasswordGate("word")).await;
    assert_eq!(b.network.dial(address).await, Ok(a.id));
    a.up(b.id).await;
    (relay, a, b)
}

fn is_relayed(node: &NetworkNode, peer: NodeId) -> Option<bool> {
    let peers = node.network.peers();
    let info = peers.iter().find(|info| info.node == peer)?;
    Some(info.relay.is_some())
}

fn relay_to(node: &NetworkNode, peer: NodeId) -> Option<NodeId> {
    node.network.status().peer(&peer)?.relay
}

/// A relay that both nodes are connected to, and that neither's options name.
async fn second_relay(a: &NetworkNode, b: &NetworkNode) -> NetworkNode {
    let second = relay(4).await;
    for node in [a, b] {
        node.network.dial(second.address.clone()).await.unwrap();
    }
    second
}

#[tokio::test]
async fn a_circuit_carries_requests_and_bulk_streams() {
    let (relay, mut a, b) = relayed_pair().await;
    for (node, peer) in [(&a, b.id), (&b, a.id)] {
        eventually(async || is_relayed(node, peer) == Some(true)).await;
        assert_eq!(is_relayed(node, relay.id), Some(false));
    }
    assert_eq!(
        b.exchange_request(&mut a, Some("hi".into())).await,
        Ok("hi".into())
    );
    b.network.open_bulk(a.id).await.unwrap();
    assert_eq!(
        b.network.status().peer(&a.id).unwrap().tier,
        SourceTier::Wan
    );
    eventually(async || relay.network.status().counters.circuits_carried == 1).await;
    assert_eq!(b.network.status().counters.punched, 0);
}

/// A node's gate still refuses a stranger that the relay admitted.
#[tokio::test]
async fn a_stranger_gets_no_further_through_a_relay_than_without() {
    let relay = relay(1).await;
    let (mut a, address) = node_behind(&relay, 2, PasswordGate("word")).await;
    let (stranger, _) = node_behind(&relay, 3, PasswordGate("wort")).await;
    let dialed = stranger.network.dial(address).await;
    let refusal = RefusalReason::new("they do not like our word");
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

#[tokio::test]
async fn nodes_that_met_through_a_relay_do_without_it_when_they_can() {
    let relay = relay(1).await;
    let (a, address) = node_behind(&relay, 2, PasswordGate("word")).await;
    let options = NetworkOptions {
        relay_client: true,
        ..options()
    };
    let b = NetworkNode::with(3, options, Arc::new(PasswordGate("word"))).await;
    b.network.dial(address).await.unwrap();
    eventually(async || is_relayed(&a, b.id) == Some(true)).await;
    a.network.suggest_addresses(vec![b.address.clone()]).await;
    for (node, peer) in [(&a, b.id), (&b, a.id)] {
        eventually(async || is_relayed(node, peer) == Some(false)).await;
    }
}

#[tokio::test]
async fn a_node_is_found_through_a_common_peer_without_any_address() {
    let relay = relay(1).await;
    let mut others = Vec::new();
    for seed in 10..40 {
        others.push(node_behind(&relay, seed, PasswordGate("word")).await.0);
    }
    let (a, _) = node_behind(&relay, 2, PasswordGate("word")).await;
    a.network
        .seek(others.iter().map(|other| other.id).collect())
        .await;
    a.network.until(|status| !status.is_seeking).await;
    for other in &others {
        assert_eq!(relay_to(&a, other.id), Some(relay.id));
    }
}

#[tokio::test]
async fn a_spared_relay_is_left_but_carries_a_request_on_when_the_other_ends() {
    let (first, mut a, mut b) = relayed_pair().await;
    let second = second_relay(&a, &b).await;
    for node in [&a, &b] {
        node.network.set_last_resort_relays([first.id].into()).await;
    }
    for (node, peer) in [(&a, b.id), (&b, a.id)] {
        let has_moved = |info: &PeerInfo| info.relay == Some(second.id) && info.connections == 1;
        eventually(async || node.network.status().peer(&peer).is_some_and(has_moved)).await;
    }
    let request = b.network.request(a.id, SlotWaitPolicy::Any, "hello".into());
    let responder = async {
        let _unanswered = a.request().await;
        second.network.shutdown().await;
        loop {
            let (_, _, reply) = a.request().await;
            let _ = reply.send("hi".into());
        }
    };
    tokio::select! {
        reply = request => assert_eq!(reply, Ok("hi".into())),
        () = responder => {}
    }
    assert_eq!(relay_to(&b, a.id), Some(first.id));
    while let Ok(event) = b.events.try_recv() {
        assert!(!matches!(event, NetworkEvent::PeerDown { node } if node == a.id));
    }
}

#[tokio::test]
async fn a_peer_is_down_when_its_last_relay_is() {
    let (relay, a, mut b) = relayed_pair().await;
    relay.network.shutdown().await;
    b.down(a.id).await;
}

/// A node without relays fails a circuit dial without attempting it.
#[tokio::test]
async fn circuits_are_off_unless_asked_for() {
    let relay = relay(1).await;
    let (_a, address) = node_behind(&relay, 2, PasswordGate("word")).await;
    let plain = NetworkNode::with(3, options(), Arc::new(PasswordGate("word"))).await;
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
    for [client, prober] in [[1, 2], [2, 1]] {
        let mut client = NetworkNode::with(client, options(), Arc::new(PasswordGate("word"))).await;
        let prober = NetworkNode::with(prober, options(), Arc::new(PasswordGate("word"))).await;
        let dialed = client.network.dial(prober.address.clone()).await;
        assert_eq!(dialed, Ok(prober.id));
        client.up(prober.id).await;
        eventually(async || client.network.status().counters.confirmed > 0).await;
        for (node, peer) in [(&client, prober.id), (&prober, client.id)] {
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
    let relay = relay(1).await;
    let (a, address) = node_behind(&relay, 2, PasswordGate("word")).await;
    let (b, _) = node_behind(&relay, 3, PasswordGate("word")).await;
    for seed in 100..170 {
        let off = Identity::from_seed([seed; 32]).peer_id();
        let circuit = relay.address.clone().with(Protocol::P2pCircuit);
        b.fails_to_reach(circuit.with(Protocol::P2p(off))).await;
    }
    assert_eq!(b.network.dial(address).await, Ok(a.id));
}

/// Regression: the relay opened ten circuits to a callee at a time, and dropped the other requests.
#[tokio::test]
async fn thirty_callers_reach_one_callee_at_once() {
    let relay = relay(1).await;
    let (callee, address) = node_behind(&relay, 2, PasswordGate("word")).await;
    let mut callers = Vec::new();
    for seed in 10..40 {
        callers.push(node_behind(&relay, seed, PasswordGate("word")).await.0);
    }
    let dials = callers
        .iter()
        .map(|caller| caller.network.dial(address.clone()));
    for outcome in futures::future::join_all(dials).await {
        assert_eq!(outcome, Ok(callee.id));
    }
}

/// Circuits ended after 4 MiB, both directions together: less than a log that a new member fetches.
#[tokio::test]
async fn a_relay_carries_long_logs() {
    let (_relay, mut a, b) = relayed_pair().await;
    let reply = Bytes::from(vec![7; RESPONSE_LEN_MAX]);
    for _ in 0..(16 << 20) / RESPONSE_LEN_MAX {
        let received = b.exchange_request(&mut a, Some(reply.clone())).await;
        assert!(received.as_ref() == Ok(&reply), "{:?}", received.err());
    }
}
