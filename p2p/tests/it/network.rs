//! Tests real libp2p networks on loopback: admission, dialing, gossip, requests and bulk streams.

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::bulk::{
    BulkReceiver, BulkSender, BulkStream, FRAME_LEN_MAX, OpenStreamError, STREAMS_OUT_MAX,
};
use attic_p2p::control::{REQUEST_LEN_MAX, RESPONSE_LEN_MAX};
use attic_p2p::identity::Identity;
use attic_p2p::ids::NodeId;
use attic_p2p::network::{
    DialError, GOSSIP_LEN_MAX, GossipDecision, GossipPublishError, GossipToken, GossipTopic,
    NetworkEvent, NetworkHandle, NetworkOptions, NetworkStartError, RequestError,
};
use attic_p2p::request_queue::SlotWaitPolicy;
use attic_p2p::transport::gate::{AdmissionGate, GateResponse, RefusalReason};
use attic_p2p::transport::upgrade::test_transport;
use bytes::Bytes;
use futures::StreamExt;
use futures::future::{BoxFuture, FutureExt, join, ready};
use libp2p::Multiaddr;
use libp2p::gossipsub::{self, IdentTopic};
use libp2p::multiaddr::Protocol;
use libp2p::swarm::{self, Swarm, SwarmEvent};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

/// Far more than anything here takes.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// Admits peers that present the same word.
pub(crate) struct PasswordGate(pub(crate) &'static str);

impl AdmissionGate for PasswordGate {
    fn hello(&self, _: NodeId) -> Vec<u8> {
        self.0.into()
    }

    fn respond(&self, _: NodeId, hello: &[u8]) -> BoxFuture<'_, GateResponse> {
        let admit = hello == self.0.as_bytes();
        let reply = if admit { self.0 } else { "no" };
        let reply = reply.into();
        ready(GateResponse { reply, admit }).boxed()
    }

    fn accept(&self, _: NodeId, reply: &[u8]) -> Result<(), RefusalReason> {
        match reply {
            b"no" => Err(RefusalReason::new("they do not like our word")),
            reply if reply == self.0.as_bytes() => Ok(()),
            _ => Err(RefusalReason::new("we do not like their word")),
        }
    }
}

/// A gate that panics as a listener and refuses every peer as a dialer.
struct PanickingGate;

impl AdmissionGate for PanickingGate {
    fn hello(&self, _: NodeId) -> Vec<u8> {
        b"word".into()
    }

    fn respond(&self, _: NodeId, _: &[u8]) -> BoxFuture<'_, GateResponse> {
        panic!("a gate that panics")
    }

    fn accept(&self, _: NodeId, _: &[u8]) -> Result<(), RefusalReason> {
        Err(RefusalReason::new("we like nobody"))
    }
}

pub(crate) struct NetworkNode {
    pub(crate) id: NodeId,
    pub(crate) address: Multiaddr,
    pub(crate) network: NetworkHandle,
    pub(crate) events: mpsc::Receiver<NetworkEvent>,
    streams: mpsc::Receiver<BulkStream>,
}

fn topic() -> GossipTopic {
    GossipTopic::new("test")
}

pub(crate) fn options() -> NetworkOptions {
    NetworkOptions {
        listen: vec!["/ip4/127.0.0.1/tcp/0".parse().unwrap()],
        topics: vec![topic()],
        ..NetworkOptions::default()
    }
}

impl NetworkNode {
    async fn start(seed: u8) -> NetworkNode {
        NetworkNode::with(seed, options(), Arc::new(PasswordGate("word"))).await
    }

    pub(crate) async fn with(
        seed: u8,
        options: NetworkOptions,
        gate: Arc<dyn AdmissionGate>,
    ) -> NetworkNode {
        let identity = Identity::from_seed([seed; 32]);
        let id = identity.node_id();
        let (network, mut inbox) = NetworkHandle::start(options, gate, identity).unwrap();
        let address = loop {
            if let NetworkEvent::Listening(address) = next(&mut inbox.events).await {
                break address;
            }
        };
        let address = address.with(Protocol::P2p(id.peer_id().unwrap()));
        NetworkNode {
            id,
            address,
            network,
            events: inbox.events,
            streams: inbox.streams,
        }
    }

    /// Connects two nodes and waits for `PeerUp` on both.
    async fn meet(&mut self, other: &mut NetworkNode) {
        let met = self.network.dial(other.address.clone()).await;
        assert_eq!(met, Ok(other.id));
        self.up(other.id).await;
        other.up(self.id).await;
    }

    pub(crate) async fn up(&mut self, peer: NodeId) {
        self.until(|event| matches!(event, NetworkEvent::PeerUp { node, .. } if *node == peer))
            .await;
    }

    pub(crate) async fn down(&mut self, peer: NodeId) {
        self.until(|event| matches!(event, NetworkEvent::PeerDown { node } if *node == peer))
            .await;
    }

    /// The next event of this kind; others are passed over.
    pub(crate) async fn until(
        &mut self,
        predicate: impl Fn(&NetworkEvent) -> bool,
    ) -> NetworkEvent {
        loop {
            let event = next(&mut self.events).await;
            if predicate(&event) {
                return event;
            }
        }
    }

    async fn gossip(&mut self) -> (NodeId, Bytes, GossipToken) {
        loop {
            if let NetworkEvent::Gossip {
                from, bytes, token, ..
            } = next(&mut self.events).await
            {
                return (from, bytes, token);
            }
        }
    }

    pub(crate) async fn request(&mut self) -> (NodeId, Bytes, oneshot::Sender<Bytes>) {
        loop {
            if let NetworkEvent::Request { from, bytes, reply } = next(&mut self.events).await {
                return (from, bytes, reply);
            }
        }
    }

    /// Sends a request to `other`, which replies with `response` or not at all.
    pub(crate) async fn exchange_request(
        &self,
        other: &mut NetworkNode,
        response: Option<Bytes>,
    ) -> Result<Bytes, RequestError> {
        let pending = self
            .network
            .request(other.id, SlotWaitPolicy::Any, "hello".into());
        let responder = async {
            let (from, bytes, reply) = other.request().await;
            assert_eq!((from, bytes), (self.id, "hello".into()));
            if let Some(response) = response {
                reply.send(response).unwrap();
            }
        };
        join(pending, responder).await.0
    }

    /// Dials an address at which no node answers. Returns the reason.
    pub(crate) async fn fails_to_reach(&self, address: Multiaddr) -> String {
        match self.network.dial(address).await {
            Err(DialError::Unreachable(reason) | DialError::TurnedAway(reason)) => reason,
            dialed => panic!("{dialed:?}"),
        }
    }

    pub(crate) async fn bulk(&mut self) -> BulkStream {
        let waited = timeout(TIMEOUT, self.streams.recv()).await;
        waited.expect("a stream in time").unwrap()
    }

    /// Publishes distinct messages as fast as it can, until `is_so`.
    async fn flood_until(&self, what: &str, is_so: impl Fn() -> bool) {
        let mut number = 0u64;
        while !is_so() {
            number += 1;
            let bytes = Bytes::copy_from_slice(&number.to_be_bytes());
            let _ = self.network.publish(&topic(), bytes).await;
            assert!(number < 1_000_000, "never {what}");
        }
    }

    /// Publishes as soon as a peer has subscribed.
    async fn publish(&self, text: &'static str) {
        eventually(async || {
            let bytes = Bytes::from_static(text.as_bytes());
            match self.network.publish(&topic(), bytes).await {
                Ok(()) => true,
                Err(GossipPublishError::NoPeers) => false,
                Err(error) => panic!("{error}"),
            }
        })
        .await;
    }

    async fn echo(mut self) {
        loop {
            let (_, bytes, reply) = self.request().await;
            let _ = reply.send(bytes);
        }
    }
}

/// Two connected nodes.
async fn pair() -> (NetworkNode, NetworkNode) {
    let mut a = NetworkNode::start(1).await;
    let mut b = NetworkNode::start(2).await;
    a.meet(&mut b).await;
    (a, b)
}

/// Both ends of a new stream, which the peer sees with its first frame.
async fn bulk_ends(from: &NetworkNode, to: &mut NetworkNode) -> [(BulkSender, BulkReceiver); 2] {
    let mut near = from.network.open_bulk(to.id).await.unwrap().split();
    near.0.send(b"hello", b"").await.unwrap();
    let mut far = to.bulk().await.split();
    assert_eq!(far.1.receive().await.unwrap().unwrap(), "hello");
    [near, far]
}

/// Long messages that fit into the window of a stream, so that they are sent without a pause.
const BURST: u64 = 12;

/// A message of the greatest length, different for each number.
fn longest_message(number: u64) -> Bytes {
    let mut bytes = vec![0; GOSSIP_LEN_MAX];
    bytes[..8].copy_from_slice(&number.to_be_bytes());
    bytes.into()
}

/// A passive member that supports only gossip.
struct GossipOnlyPeer {
    id: NodeId,
    /// Incoming data piles up while the swarm is not polled.
    swarm: Swarm<gossipsub::Behaviour>,
}

impl GossipOnlyPeer {
    /// Connects to `other` and waits for its subscription.
    async fn meet(seed: u8, other: &mut NetworkNode) -> GossipOnlyPeer {
        let identity = Identity::from_seed([seed; 32]);
        let id = identity.node_id();
        let transport = test_transport(&identity, Arc::new(PasswordGate("word")), 64).unwrap();
        let author = gossipsub::MessageAuthenticity::Signed(identity.keypair().clone());
        let config = gossipsub::Config::default();
        let mut gossip = gossipsub::Behaviour::new(author, config).unwrap();
        gossip
            .subscribe(&IdentTopic::new(topic().as_str()))
            .unwrap();
        let config = swarm::Config::with_tokio_executor();
        let config = config.with_idle_connection_timeout(TIMEOUT);
        let mut swarm = Swarm::new(transport, gossip, identity.peer_id(), config);
        swarm.dial(other.address.clone()).unwrap();
        let subscribed = async {
            loop {
                let event = swarm.select_next_some().await;
                if let SwarmEvent::Behaviour(gossipsub::Event::Subscribed { .. }) = event {
                    return;
                }
            }
        };
        timeout(TIMEOUT, subscribed).await.expect("a subscription");
        other.up(id).await;
        GossipOnlyPeer { id, swarm }
    }

    /// Queues a message; it is sent when this task waits.
    fn publish(&mut self, bytes: Bytes) {
        let gossip = self.swarm.behaviour_mut();
        let topic = IdentTopic::new(topic().as_str());
        gossip.publish(topic, bytes).unwrap();
    }

    /// Polls the swarm forever.
    async fn run(mut self) {
        loop {
            self.swarm.select_next_some().await;
        }
    }
}

async fn next(events: &mut mpsc::Receiver<NetworkEvent>) -> NetworkEvent {
    let event = timeout(TIMEOUT, events.recv()).await;
    event.expect("an event in time").expect("a running network")
}

/// Polls until `is_so` holds.
pub(crate) async fn eventually(mut is_so: impl AsyncFnMut() -> bool) {
    let pending = async {
        while !is_so().await {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TIMEOUT, pending).await.expect("so in time");
}

#[tokio::test]
async fn admitted_nodes_are_peers_of_each_other() {
    let (a, mut b) = pair().await;
    for (node, peer) in [(&a, &b), (&b, &a)] {
        eventually(async || {
            let peers = node.network.peers();
            let shown = peers.iter().any(|info| {
                info.node == peer.id
                    && info.connections == 1
                    && info.agent.starts_with("attic-node/")
                    && info.rtt.is_some()
            });
            assert!(peers.len() <= 1, "{peers:?}");
            shown
        })
        .await;
    }
    assert_eq!(a.network.dial(b.address.clone()).await, Ok(b.id));
    a.network.shutdown().await;
    b.down(a.id).await;
    assert_eq!(a.network.dial(b.address).await, Err(DialError::Unavailable));
}

/// A proxy to `target` that silently stops forwarding on demand. Both ends stay open, as after a
/// power loss.
async fn stallable_proxy_to(target: &Multiaddr) -> (Multiaddr, oneshot::Sender<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let Some(Protocol::Tcp(target_port)) = target.iter().nth(1) else {
        panic!("no port in {target}");
    };
    let way = target.replace(1, |_| Some(Protocol::Tcp(port))).unwrap();
    let (cut, is_cut) = oneshot::channel();
    tokio::spawn(async move {
        let (mut near, _) = listener.accept().await.unwrap();
        let far = TcpStream::connect(("127.0.0.1", target_port)).await;
        let mut far = far.unwrap();
        tokio::select! {
            _ = copy_bidirectional(&mut near, &mut far) => {}
            _ = is_cut => pending().await,
        }
    });
    (way, cut)
}

/// A server with many containers sent all its addresses, and its peers dropped the message with its offer to relay.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_node_with_hundreds_of_addresses_is_identified() {
    let address = |n: u16| format!("/ip4/127.1.{}.{}/tcp/0", n / 200, 1 + n % 200);
    let many = NetworkOptions {
        listen: (0..450).map(|n| address(n).parse().unwrap()).collect(),
        ..options()
    };
    let server = NetworkNode::with(1, many, Arc::new(PasswordGate("word"))).await;
    eventually(async || server.network.listen_addresses().len() == 450).await;
    let mut laptop = NetworkNode::start(2).await;
    let met = laptop.network.dial(server.address.clone()).await;
    assert_eq!(met, Ok(server.id));
    laptop
        .until(|event| matches!(event, NetworkEvent::AddressesAdvertised { .. }))
        .await;
}

/// Regression: a node that crashed and returned unnoticed exchanged no gossip until its old
/// connections timed out and were redialed.
#[tokio::test]
async fn gossip_resumes_after_an_unnoticed_restart() {
    let mut a = NetworkNode::start(1).await;
    let b = NetworkNode::start(2).await;
    let (way, cut) = stallable_proxy_to(&a.address).await;
    assert_eq!(b.network.dial(way).await, Ok(a.id));
    a.up(b.id).await;
    // Wait for the peer to identify itself.
    eventually(async || a.network.peers().iter().any(|b| !b.agent.is_empty())).await;
    cut.send(()).unwrap();
    b.network.shutdown().await;
    assert_eq!(a.network.peers().len(), 1, "the loss goes unnoticed");

    let mut again = NetworkNode::start(2).await;
    assert_eq!(again.network.dial(a.address.clone()).await, Ok(a.id));
    again.publish("from the restarted node").await;
    a.gossip().await;
    a.publish("to the restarted node").await;
    again.gossip().await;
}

#[tokio::test]
async fn a_refused_dialer_gets_the_reason_and_is_not_a_peer() {
    let mut a = NetworkNode::with(1, options(), Arc::new(PasswordGate("wort"))).await;
    let mut b = NetworkNode::start(2).await;
    let refusal = RefusalReason::new("they do not like our word");
    let dialed = a.network.dial(b.address.clone()).await;
    assert_eq!(dialed, Err(DialError::Refused(refusal)));
    eventually(async || b.network.status().counters.inbound_failed == 1).await;
    assert!(a.network.peers().is_empty() && b.network.peers().is_empty());
    assert!(a.events.try_recv().is_err() && b.events.try_recv().is_err());
}

#[tokio::test]
async fn idle_connections_make_room_for_a_member() {
    let a = NetworkNode::start(1).await;
    let b = NetworkNode::start(2).await;
    let port = b.address.iter().find_map(|part| match part {
        Protocol::Tcp(port) => Some(port),
        _ => None,
    });
    let mut idle = Vec::new();
    for _ in 0..100 {
        let address = ("127.0.0.1", port.unwrap());
        idle.push(tokio::net::TcpStream::connect(address).await.unwrap());
    }
    eventually(async || b.network.status().counters.inbound_failed == 36).await;
    a.network.dial(b.address.clone()).await.unwrap();
}

#[tokio::test]
async fn a_dialer_may_refuse_a_listener() {
    let a = NetworkNode::with(1, options(), Arc::new(PanickingGate)).await;
    let mut b = NetworkNode::start(2).await;
    let dialed = a.network.dial(b.address.clone()).await;
    let refusal = RefusalReason::new("we like nobody");
    assert_eq!(dialed, Err(DialError::Refused(refusal)));
    eventually(async || b.network.status().counters.inbound_failed == 1).await;
    assert!(b.events.try_recv().is_err());
}

#[tokio::test]
async fn a_gate_that_panics_ends_one_connection_and_nothing_else() {
    let a = NetworkNode::with(1, options(), Arc::new(PanickingGate)).await;
    let b = NetworkNode::start(2).await;
    b.fails_to_reach(a.address.clone()).await;
    assert_eq!(a.network.status().counters.restarts, 0);
}

/// Regression: the wrong node answered first, and the right one was dialed again after minutes.
#[tokio::test]
async fn a_wrong_node_at_one_address_hides_no_other() {
    let target = NetworkNode::start(1).await;
    let wrong = NetworkNode::start(2).await;
    let with_id = |address: Multiaddr| address.with(Protocol::P2p(target.id.peer_id().unwrap()));
    let mut misleading = wrong.address.clone();
    misleading.pop();
    let gateway = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = gateway.local_addr().unwrap().port();
    let right = format!("/ip4/127.0.0.1/tcp/{port}").parse().unwrap();
    let options = NetworkOptions {
        peers: vec![with_id(misleading), with_id(right)],
        ..options()
    };
    let mut dialer = NetworkNode::with(3, options, Arc::new(PasswordGate("word"))).await;

    // The right address is silent until the wrong node has ended the first attempt.
    let (_silent, _) = gateway.accept().await.unwrap();
    let (mut second, _) = timeout(TIMEOUT, gateway.accept()).await.unwrap().unwrap();
    let Some(Protocol::Tcp(port)) = target.address.iter().nth(1) else {
        panic!("{}", target.address);
    };
    let mut onward = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    tokio::spawn(async move { copy_bidirectional(&mut second, &mut onward).await });
    dialer.up(target.id).await;
    assert_eq!(dialer.network.status().counters.dials_failed, 0);
}

#[tokio::test]
async fn a_stranger_at_the_address_of_a_node_is_no_refusal_by_that_node() {
    let dialer = NetworkNode::start(1).await;
    let stranger = NetworkNode::with(2, options(), Arc::new(PasswordGate("other"))).await;
    let mut address = stranger.address.clone();
    address.pop();
    address.push(Protocol::P2p(Identity::from_seed([3; 32]).peer_id()));
    assert_eq!(
        dialer.network.dial(address).await,
        Err(DialError::WrongNode(stranger.id))
    );
}

#[tokio::test]
async fn dial_errors_name_the_cause() {
    let a = NetworkNode::start(1).await;
    let b = NetworkNode::start(2).await;
    b.network.shutdown().await;
    let reason = a.fails_to_reach(b.address).await;
    assert!(reason.contains("refused"), "{reason}");
    let mine = a.address.clone();
    assert_eq!(
        a.network.dial(mine.clone()).await,
        Err(DialError::OwnAddress)
    );
    let mut nameless = mine.clone();
    nameless.pop();
    let dialed = a.network.dial(nameless.clone()).await;
    assert_eq!(dialed, Err(DialError::OwnAddress));
    let c = NetworkNode::start(3).await;
    let wrong = nameless.with(Protocol::P2p(c.id.peer_id().unwrap()));
    assert_eq!(
        c.network.dial(wrong.clone()).await,
        Err(DialError::OwnAddress)
    );
    let d = NetworkNode::start(4).await;
    assert_eq!(d.network.dial(wrong).await, Err(DialError::WrongNode(a.id)));
    let udp: Multiaddr = "/ip4/127.0.0.1/udp/1".parse().unwrap();
    let dialed = a.network.dial(udp.clone()).await;
    assert_eq!(dialed, Err(DialError::Address(udp)));
}

#[tokio::test]
async fn host_names_are_resolved() {
    let a = NetworkNode::start(1).await;
    let b = NetworkNode::start(2).await;
    let port = b.address.iter().nth(1).unwrap();
    let named = Multiaddr::empty()
        .with(Protocol::Dns4("localhost".into()))
        .with(port);
    assert_eq!(a.network.dial(named).await, Ok(b.id));
}

#[tokio::test]
async fn an_address_in_use_fails_startup() {
    let a = NetworkNode::start(1).await;
    let mut listen = a.address.clone();
    listen.pop();
    let taken = NetworkOptions {
        listen: vec![listen],
        ..options()
    };
    let identity = Identity::from_seed([2; 32]);
    let started = NetworkHandle::start(taken, Arc::new(PasswordGate("word")), identity);
    assert!(matches!(started, Err(NetworkStartError::Listen { .. })));
}

#[tokio::test]
async fn nodes_that_dial_each_other_at_once_keep_one_connection() {
    let a = NetworkNode::start(1).await;
    let mut b = NetworkNode::start(2).await;
    let dials = join(
        a.network.dial(b.address.clone()),
        b.network.dial(a.address.clone()),
    );
    assert_eq!(dials.await, (Ok(b.id), Ok(a.id)));
    let a_network = a.network.clone();
    let b_network = b.network.clone();
    let b_id = b.id;
    b.up(a.id).await;
    tokio::spawn(b.echo());
    let question = Bytes::from_static(b"still there?");
    // A request in flight on the closing connection fails and may be retried.
    let echoes = async || {
        a_network
            .request(b_id, SlotWaitPolicy::Any, question.clone())
            .await
            == Ok(question.clone())
    };
    eventually(&echoes).await;
    let one =
        |network: &NetworkHandle| matches!(&network.peers()[..], [peer] if peer.connections == 1);
    eventually(async || one(&a_network) && one(&b_network)).await;
    assert!(echoes().await);
}

#[tokio::test]
async fn gossip_goes_on_only_when_it_is_accepted() {
    let (a, mut b) = pair().await;
    let mut c = NetworkNode::start(3).await;
    c.meet(&mut b).await;
    for (text, decision) in [
        ("bad", GossipDecision::Reject),
        ("odd", GossipDecision::Ignore),
        ("good", GossipDecision::Accept),
    ] {
        a.publish(text).await;
        let (from, bytes, token) = b.gossip().await;
        assert_eq!((from, &bytes[..]), (a.id, text.as_bytes()));
        b.network.report_validation(token, decision).await;
    }
    let (from, bytes, _) = c.gossip().await;
    assert_eq!((from, &bytes[..]), (b.id, &b"good"[..]));
}

#[tokio::test]
async fn gossip_has_bounds() {
    let mut a = NetworkNode::start(1).await;
    let topic = topic();
    let lonely = a.network.publish(&topic, Bytes::from_static(b"hello"));
    assert_eq!(lonely.await, Err(GossipPublishError::NoPeers));
    let mut b = NetworkNode::start(2).await;
    a.meet(&mut b).await;
    let long = Bytes::from(vec![0; GOSSIP_LEN_MAX + 1]);
    let published = a.network.publish(&topic, long).await;
    assert_eq!(
        published,
        Err(GossipPublishError::Length(GOSSIP_LEN_MAX + 1))
    );
    let longest = Bytes::from(vec![7; GOSSIP_LEN_MAX]);
    eventually(async || a.network.publish(&topic, longest.clone()).await.is_ok()).await;
    assert!(b.gossip().await.1 == longest);
    let again = a.network.publish(&topic, longest.clone()).await;
    assert_eq!(again, Err(GossipPublishError::Duplicate));
}

/// Regression: two consecutive long messages made the reader drop the stream and all further gossip
/// from that peer. This hit restarted nodes after a push to a busy cluster.
#[tokio::test]
async fn long_gossip_may_come_in_a_burst() {
    let mut a = NetworkNode::start(1).await;
    let mut peer = GossipOnlyPeer::meet(2, &mut a).await;
    for number in 0..BURST {
        peer.publish(longest_message(number));
    }
    let peer = tokio::spawn(peer.run());
    let mut missing: BTreeSet<Bytes> = (0..BURST).map(longest_message).collect();
    while !missing.is_empty() {
        let (_, bytes, _) = a.gossip().await;
        assert!(missing.remove(&bytes), "nothing else, and nothing twice");
    }
    peer.abort();
}

#[tokio::test]
async fn unsent_gossip_is_counted_and_reported() {
    let mut a = NetworkNode::start(1).await;
    // This peer subscribes but never reads.
    let deaf = GossipOnlyPeer::meet(2, &mut a).await;
    a.publish("first").await;
    let network = a.network.clone();
    let publisher = tokio::spawn(async move {
        for number in 0..=u64::MAX {
            // Eventually fails with congestion.
            let _ = network.publish(&topic(), longest_message(number)).await;
        }
    });
    let unsent = a.until(|event| matches!(event, NetworkEvent::GossipUnsent { .. }));
    let event = unsent.await;
    publisher.abort();
    assert!(matches!(event, NetworkEvent::GossipUnsent { node } if node == deaf.id));
    eventually(async || a.network.status().counters.gossip_unsent > 0).await;
    assert_eq!(a.network.status().counters.gossip_dropped, 0);
}

#[tokio::test]
#[ignore = "must run alone"]
async fn a_flood_of_gossip_is_cut_off() {
    let (a, mut b) = pair().await;
    a.publish("first").await;
    b.gossip().await;
    // Exceed the peer's burst limit while the receiver keeps draining events.
    let taken = tokio::spawn(async move {
        while b.network.status().counters.gossip_limited == 0 {
            b.gossip().await;
        }
    });
    a.flood_until("limited", || taken.is_finished()).await;
    taken.await.unwrap();
}

#[tokio::test]
async fn a_bulk_stream_passes_a_full_queue_of_events() {
    let (a, mut b) = pair().await;
    a.publish("first").await;
    a.flood_until("full", || b.events.capacity() == 0).await;
    let (mut sender, _receiver) = a.network.open_bulk(b.id).await.unwrap().split();
    sender.send(b"hello", b"").await.unwrap();
    assert_eq!(b.bulk().await.node(), a.id);
}

#[tokio::test]
async fn requests_get_a_reply_or_fail_in_time() {
    let mut a = NetworkNode::start(1).await;
    let mut b = NetworkNode::start(2).await;
    let nobody = a
        .network
        .request(b.id, SlotWaitPolicy::Any, "hello".into())
        .await;
    assert_eq!(nobody, Err(RequestError::NotConnected));
    a.meet(&mut b).await;

    let long = vec![0; REQUEST_LEN_MAX + 1];
    let pending = a
        .network
        .request(b.id, SlotWaitPolicy::Any, long.into())
        .await;
    assert_eq!(pending, Err(RequestError::Length(REQUEST_LEN_MAX + 1)));

    let reply = Bytes::from(vec![9; RESPONSE_LEN_MAX]);
    assert_eq!(
        a.exchange_request(&mut b, Some(reply.clone())).await,
        Ok(reply)
    );

    // An answer that is too long, and one that is not given.
    for reply in [Some(vec![0; RESPONSE_LEN_MAX + 1].into()), None] {
        assert_eq!(
            a.exchange_request(&mut b, reply).await,
            Err(RequestError::Failed)
        );
    }
}

#[tokio::test]
async fn requests_to_one_peer_are_bounded_and_time_out() {
    let (a, b) = pair().await;
    let requests = (0..20).map(|_| {
        a.network
            .request(b.id, SlotWaitPolicy::IfFree, Bytes::from_static(b"well?"))
    });
    let outcomes = futures::future::join_all(requests).await;
    let count = |error| outcomes.iter().filter(|got| **got == Err(error)).count();
    assert_eq!(count(RequestError::TooMany), 4, "{outcomes:?}");
    // The peer's node never took the requests out of its queue.
    let unanswered = count(RequestError::Deadline) + count(RequestError::Failed);
    assert_eq!(unanswered, 16);
}

#[tokio::test]
async fn requests_beyond_the_limits_of_a_peer_wait_for_their_turn() {
    let (a, b) = pair().await;
    let requests: Vec<_> = (0..5_000)
        .map(|_| a.network.request(b.id, SlotWaitPolicy::Any, "well?".into()))
        .collect();
    tokio::spawn(b.echo());
    for outcome in futures::future::join_all(requests).await {
        assert_eq!(outcome, Ok("well?".into()));
    }
}

/// A way to `target` on which its bytes return at 100 kB/s.
async fn slow_proxy_to(target: &Multiaddr) -> Multiaddr {
    let Some(Protocol::Tcp(port)) = target.iter().nth(1) else {
        panic!("no port in {target}")
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let way = format!(
        "/ip4/127.0.0.1/tcp/{}",
        listener.local_addr().unwrap().port()
    );
    tokio::spawn(async move {
        let (mut from_near, mut to_near) = listener.accept().await.unwrap().0.into_split();
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(8 << 10).unwrap();
        let far = socket.connect(([127, 0, 0, 1], port).into()).await.unwrap();
        let (mut from_far, mut to_far) = far.into_split();
        tokio::spawn(async move { tokio::io::copy(&mut from_near, &mut to_far).await });
        let mut packet = [0; 2_000];
        while let Ok(len @ 1..) = from_far.read(&mut packet).await {
            let _ = to_near.write_all(&packet[..len]).await;
            tokio::time::sleep(Duration::from_micros(10 * len as u64)).await;
        }
    });
    way.parse().unwrap()
}

#[tokio::test]
async fn on_a_slow_line_a_long_reply_arrives_and_short_ones_overtake_it() {
    let a = NetworkNode::start(1).await;
    let mut b = NetworkNode::start(2).await;
    a.network
        .dial(slow_proxy_to(&b.address).await)
        .await
        .unwrap();
    let network = a.network.clone();
    let long = tokio::spawn(async move {
        network
            .request(b.id, SlotWaitPolicy::Any, "long".into())
            .await
    });
    let reply = Bytes::from(vec![9; 800_000]);
    b.request().await.2.send(reply.clone()).unwrap();
    let mut overtaken = 0;
    while !long.is_finished() {
        a.exchange_request(&mut b, Some("short".into()))
            .await
            .unwrap();
        overtaken += 1;
    }
    assert_eq!(long.await.unwrap(), Ok(reply));
    assert!(overtaken >= 8, "{overtaken} short answers");
}

#[tokio::test]
async fn bulk_streams_carry_frames_intact_and_in_order() {
    let (a, mut b) = pair().await;
    let [(mut there, _from_b), (_to_a, mut here)] = bulk_ends(&a, &mut b).await;
    // 64 MiB in frames of all lengths, checked by their contents.
    let lengths = [0, 1, 4, 16_380, 16_384, 65_537, 500_000, FRAME_LEN_MAX];
    let mut total = 0;
    let lengths = lengths.into_iter().cycle().take_while(|len| {
        let before = total;
        total += len;
        before < 64 << 20
    });
    let lengths: Vec<usize> = lengths.collect();
    let frame = |index: usize, len: usize| -> Vec<u8> {
        (0..len)
            .map(|at| ((index * 31) ^ (at * 7 + at / 256)) as u8)
            .collect()
    };
    let sent = lengths.clone();
    let sender = tokio::spawn(async move {
        for (index, len) in sent.into_iter().enumerate() {
            let frame = frame(index, len);
            let (head, body) = frame.split_at(len.min(10));
            there.send(head, body).await.unwrap();
        }
        assert!(there.send(&[0], &vec![0; FRAME_LEN_MAX]).await.is_err());
        there.finish().await.unwrap();
    });
    for (index, len) in lengths.into_iter().enumerate() {
        let got = here.receive().await.unwrap().unwrap();
        assert!(got == frame(index, len), "frame {index} of {len} bytes");
    }
    assert!(here.receive().await.unwrap().is_none());
    sender.await.unwrap();
}

#[tokio::test]
async fn bulk_streams_to_one_peer_are_bounded_and_given_back() {
    let mut a = NetworkNode::start(1).await;
    let mut b = NetworkNode::start(2).await;
    let nobody = a.network.open_bulk(b.id).await;
    assert_eq!(nobody.unwrap_err(), OpenStreamError::NotConnected);
    a.meet(&mut b).await;
    let mut open_streams = Vec::new();
    for _ in 0..STREAMS_OUT_MAX {
        open_streams.push(bulk_ends(&a, &mut b).await);
    }
    let more = a.network.open_bulk(b.id).await;
    assert_eq!(more.unwrap_err(), OpenStreamError::TooMany);
    open_streams.pop();
    assert!(a.network.open_bulk(b.id).await.is_ok());
}

#[tokio::test]
async fn a_bulk_stream_ends_with_its_peer() {
    let (mut a, mut b) = pair().await;
    let [(mut sender, mut receiver), _theirs] = bulk_ends(&a, &mut b).await;
    b.network.shutdown().await;
    let ended = timeout(TIMEOUT, receiver.receive()).await.unwrap();
    assert!(!matches!(ended, Ok(Some(_))), "{ended:?}");
    a.down(b.id).await;
    assert!(sender.send(b"", b"anybody?").await.is_err());
}

#[tokio::test]
async fn a_peer_that_restarts_is_found_again() {
    let mut b = NetworkNode::start(2).await;
    let always = NetworkOptions {
        peers: vec![b.address.clone()],
        ..options()
    };
    let mut a = NetworkNode::with(1, always, Arc::new(PasswordGate("word"))).await;
    a.up(b.id).await;
    b.up(a.id).await;
    b.network.shutdown().await;
    a.down(b.id).await;
    let mut listen = b.address.clone();
    listen.pop();
    let same = NetworkOptions {
        listen: vec![listen],
        ..options()
    };
    let _again = NetworkNode::with(2, same, Arc::new(PasswordGate("word"))).await;
    a.up(b.id).await;
}

#[tokio::test]
async fn a_banned_node_stays_out_until_its_time_is_over() {
    let (mut a, mut b) = pair().await;
    a.network.ban(b.id, Duration::from_secs(5), "lies").await;
    a.down(b.id).await;
    b.down(a.id).await;
    let bans = a.network.status().bans.clone();
    assert_eq!((bans[0].node, &*bans[0].why), (b.id, "lies"));
    // The transport admits the connection on both sides. A behaviour then denies it.
    let _ = b.network.dial(a.address.clone()).await;
    assert!(a.network.peers().is_empty());
    let dialed = a.network.dial(b.address.clone()).await;
    assert_eq!(dialed, Err(DialError::Denied));
    eventually(async || a.network.status().bans.is_empty()).await;
    a.meet(&mut b).await;
}
