//! Configures the libp2p protocols that members speak: gossip, control requests, bulk streams and NAT traversal.

#![allow(
    unreachable_code,
    reason = "libp2p's derive forwards events that cannot occur"
)]

use std::error::Error;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use libp2p::connection_limits::{self, ConnectionLimits};
use libp2p::core::ConnectedPoint;
use libp2p::gossipsub::{
    self, ConfigBuilder, IdentTopic, IdentityTransform, MaxCountSubscriptionFilter,
    MessageAuthenticity, MessageId, PeerScoreParams, PeerScoreThresholds, TopicScoreParams,
    ValidationMode, WhitelistSubscriptionFilter,
};
use libp2p::swarm::behaviour::toggle::Toggle;
use libp2p::swarm::behaviour::{ConnectionEstablished, FromSwarm};
use libp2p::swarm::{ConnectionId, NetworkBehaviour};
use libp2p::{PeerId, allow_block_list, autonat, dcutr, identify, ping, relay};

use crate::dialer::OUTBOUND_MAX;
use crate::identity::Identity;
use crate::network::error::NetworkStartError;
use crate::network::options::{GOSSIP_LEN_MAX, NetworkOptions, TOPICS_MAX};
use crate::peer_state::PING_INTERVAL;
use crate::transport::probe::AutonatClient;
use crate::transport::relay_server::{RESERVATIONS_MAX, RelayServer};
use crate::{bulk, control};

/// Identifies the protocol generation. A random number for this start follows, which lets peers detect a restart.
const PROTOCOL_VERSION: &str = "/attic/2";

/// The most connections that peers may open.
const INBOUND_MAX: u32 = 256;

/// Pending outbound connections: this node's dials, and a hole punch for each circuit.
const DIALS_MAX: u32 = 2 * OUTBOUND_MAX as u32;

/// Dials that callers wait for.
pub(crate) const PENDING_MAX: u32 = 32;

/// Connections to one peer: one is kept, and both sides may be opening another.
const PER_PEER_MAX: u32 = 4;

/// Overhead of a gossip message: source, sequence number, topic, signature and key.
const GOSSIP_ENVELOPE_MAX: usize = 1024;

/// The longest gossip message with its envelope.
const GOSSIP_MESSAGE_MAX: usize = GOSSIP_LEN_MAX + GOSSIP_ENVELOPE_MAX;

/// Read size on a gossip stream (`asynchronous-codec`).
const GOSSIP_READ_LEN: usize = 8 * 1024;

/// Maximum undecoded bytes on a gossip stream: an almost complete message plus one read.
///
/// `libp2p-gossipsub` 0.50 compares the buffer length, not the message length, with
/// `max_transmit_size` (`validate_rpc_limits`) and drops the stream if it is larger. The sender is
/// not notified, and its gossip is lost for the rest of the connection.
const GOSSIP_BUFFER_MAX: usize = GOSSIP_MESSAGE_MAX + GOSSIP_READ_LEN;

/// Message ids per `IHAVE`, and requested from one peer per second. At 18 bytes each they fit, with
/// the topic, into the 16 KiB of `max_control_message_size`. Exceeding that drops the stream.
const GOSSIP_IDS_MAX: usize = 800;

/// Gossip messages queued for one slow peer. Further messages are dropped.
const GOSSIP_QUEUE_MAX: usize = 256;

/// How long the reply to a ping may take.
const PING_TIMEOUT: Duration = Duration::from_secs(10);

type Gossipsub = gossipsub::Behaviour<
    IdentityTransform,
    MaxCountSubscriptionFilter<WhitelistSubscriptionFilter>,
>;

/// All protocols of a connection. Limits come first so that denied connections cost nothing more.
#[derive(NetworkBehaviour)]
pub(crate) struct Behaviour {
    limits: connection_limits::Behaviour,
    pub(crate) blocked: allow_block_list::Behaviour<allow_block_list::BlockedPeers>,
    pub(crate) gossip: Gossipsub,
    pub(crate) identify: identify::Behaviour,
    ping: ping::Behaviour,
    pub(crate) control: control::ControlBehaviour,
    pub(crate) bulk: bulk::behaviour::BulkBehaviour,
    circuits: Toggle<relay::client::Behaviour>,
    pub(crate) relay: Toggle<RelayServer>,
    pub(crate) punch: Toggle<dcutr::Behaviour>,
    /// AutoNAT: `probe` has peers test which of this node's addresses they can reach, and `probed` tests theirs.
    probe: Toggle<AutonatClient>,
    probed: Toggle<autonat::v2::server::Behaviour>,
}

impl Behaviour {
    pub(crate) fn new(
        identity: &Identity,
        options: &NetworkOptions,
        circuits: Option<relay::client::Behaviour>,
    ) -> Result<Self, NetworkStartError> {
        let peer_id = identity.peer_id();
        let relay = (options.relay_server).then(|| RelayServer::new(peer_id));
        let reservations_max = relay.as_ref().map_or(0, |_| RESERVATIONS_MAX);
        let punch = options
            .may_punch_holes()
            .then(|| dcutr::Behaviour::new(peer_id));
        let limits = ConnectionLimits::default()
            .with_max_pending_outgoing(Some(DIALS_MAX))
            .with_max_established_incoming(Some(INBOUND_MAX + reservations_max))
            .with_max_established_outgoing(Some(OUTBOUND_MAX as u32))
            .with_max_established_per_peer(Some(PER_PEER_MAX));
        // `RandomState` is seeded by the operating system, so this number differs for every start.
        let start = RandomState::new().hash_one(identity.node_id());
        let version = format!("{PROTOCOL_VERSION} {start:016x}");
        let agent = match options.agent.as_str() {
            "" => concat!("attic-node/", env!("CARGO_PKG_VERSION")),
            agent => agent,
        };
        let identify = identify::Config::new(version, identity.keypair().public())
            .with_agent_version(agent.to_owned())
            .with_cache_size(0);
        let ping = ping::Config::new()
            .with_interval(PING_INTERVAL)
            .with_timeout(PING_TIMEOUT);
        Ok(Self {
            limits: connection_limits::Behaviour::new(limits),
            blocked: allow_block_list::Behaviour::default(),
            gossip: gossip(identity, options)
                .map_err(|error| NetworkStartError::Gossip(error.to_string()))?,
            identify: identify::Behaviour::new(identify),
            ping: ping::Behaviour::new(ping),
            control: control::behaviour(),
            bulk: bulk::behaviour::BulkBehaviour::default(),
            circuits: circuits.into(),
            relay: relay.into(),
            punch: punch.into(),
            probe: options.autonat.then(Default::default).into(),
            probed: options.autonat.then(Default::default).into(),
        })
    }

    /// Sends this node's subscriptions again after one connection has replaced another. The peer may have had no
    /// connection in between, and gossipsub sends subscriptions only on the first.
    pub(crate) fn resubscribe(
        &mut self,
        peer_id: PeerId,
        connection_id: ConnectionId,
        endpoint: &ConnectedPoint,
    ) {
        let first = ConnectionEstablished {
            peer_id,
            connection_id,
            endpoint,
            failed_addresses: &[],
            other_established: 0,
        };
        self.gossip
            .on_swarm_event(FromSwarm::ConnectionEstablished(first));
    }
}

fn gossip(identity: &Identity, options: &NetworkOptions) -> Result<Gossipsub, Box<dyn Error>> {
    let topics: Vec<_> = (options.topics.iter())
        .map(|topic| IdentTopic::new(topic.as_str()))
        .collect();
    let mut config = ConfigBuilder::default();
    for topic in &topics {
        config.max_transmit_size_for_topic(GOSSIP_MESSAGE_MAX, topic.hash());
    }
    // Traffic is low, so each node forwards to few peers. A message's id is its hash, so equal bytes travel once.
    let config = config
        .mesh_n(4)
        .mesh_n_low(3)
        .mesh_n_high(8)
        .mesh_outbound_min(1)
        .gossip_lazy(3)
        .flood_publish(false)
        .heartbeat_initial_delay(Duration::from_millis(200))
        .history_length(10)
        .history_gossip(5)
        .duplicate_cache_time(Duration::from_mins(2))
        .max_transmit_size(GOSSIP_BUFFER_MAX)
        .max_control_messages_sent(GOSSIP_IDS_MAX)
        .connection_handler_queue_len(GOSSIP_QUEUE_MAX)
        .validation_mode(ValidationMode::Strict)
        .validate_messages()
        .message_id_fn(|message| MessageId::new(&blake3::hash(&message.data).as_bytes()[..16]))
        .build()?;
    let filter = MaxCountSubscriptionFilter {
        filter: WhitelistSubscriptionFilter(topics.iter().map(IdentTopic::hash).collect()),
        max_subscribed_topics: TOPICS_MAX,
        max_subscriptions_per_request: 2 * TOPICS_MAX,
    };
    let author = MessageAuthenticity::Signed(identity.keypair().clone());
    let mut gossip = Gossipsub::new_with_subscription_filter(author, config, filter)?;
    let (params, thresholds) = peer_score_params(&topics);
    gossip.with_peer_score(params, thresholds)?;
    for topic in &topics {
        gossip.subscribe(topic)?;
    }
    Ok(gossip)
}

/// Penalises only rejected messages, which an honest peer never sends. Being quiet, being slow or
/// sharing an address costs nothing.
fn peer_score_params(topics: &[IdentTopic]) -> (PeerScoreParams, PeerScoreThresholds) {
    let topic = TopicScoreParams {
        topic_weight: 1.0,
        time_in_mesh_weight: 0.0,
        first_message_deliveries_weight: 0.0,
        mesh_message_deliveries_weight: 0.0,
        mesh_failure_penalty_weight: 0.0,
        // The count is squared and halves every seven seconds: four in quick succession silence a peer.
        invalid_message_deliveries_weight: -10.0,
        invalid_message_deliveries_decay: 0.9,
        ..TopicScoreParams::default()
    };
    let params = PeerScoreParams {
        topics: (topics.iter())
            .map(|name| (name.hash(), topic.clone()))
            .collect(),
        ip_colocation_factor_weight: 0.0,
        behaviour_penalty_weight: 0.0,
        slow_peer_weight: 0.0,
        ..PeerScoreParams::default()
    };
    let thresholds = PeerScoreThresholds {
        // Two, three and four rejected messages in quick succession reach these scores.
        gossip_threshold: -40.0,
        publish_threshold: -80.0,
        graylist_threshold: -100.0,
        ..PeerScoreThresholds::default()
    };
    (params, thresholds)
}
