//! The network's state that survives a restart of the libp2p swarm: addresses, bans, counters and the event queue.
//! "The node" is the rest of the program, which sends commands to the network and receives its events.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_store::local_addresses::LocalAddressMonitor;
use libp2p::Multiaddr;
use libp2p::core::transport::ListenerId;
use libp2p::multiaddr::Protocol;
use tokio::sync::{mpsc, watch};

use crate::bulk::BulkStream;
use crate::dialer::{AddressOrigin, Dialer};
use crate::ids::NodeId;
use crate::link::LinkTable;
use crate::multiaddr::{split, through};
use crate::network::command::NetworkCommand;
use crate::network::event::NetworkEvent;
use crate::network::options::NetworkOptions;
use crate::network::status::{NetworkCounters, NetworkStatus, PeerBan, PeerInfo};
use crate::network::swarm::rate_limit::{PeerActivity, RateLimitDecision, RateLimiter};

/// Maximum bans. On overflow, the ban that ends first is lifted.
const BANS_MAX: usize = 1024;

pub(crate) struct PersistentNetworkState {
    /// The options, with each port 0 replaced by the system's choice, so that a new swarm listens where the old did.
    pub(crate) options: NetworkOptions,
    /// For each listener of the current swarm, the index of its address in `options.listen`.
    pub(crate) listeners: HashMap<ListenerId, usize>,
    pub(crate) me: NodeId,
    pub(crate) dialer: Dialer,
    pub(crate) links: LinkTable,
    pub(crate) local_addresses: LocalAddressMonitor,
    /// The local port from which hole punching dials.
    pub(crate) punch_port: Option<u16>,
    /// The members that are used as relays only if no other can relay.
    pub(crate) last_resort_relays: BTreeSet<NodeId>,
    pub(crate) bans: BTreeMap<NodeId, PeerBan>,
    pub(crate) counters: NetworkCounters,
    rate_limiter: RateLimiter,
    pub(crate) to_node: EventSender,
    /// Passes the bulk streams that peers open to the node.
    pub(crate) streams: mpsc::Sender<BulkStream>,
    /// Whether every known peer has had a first dial attempt.
    pub(crate) tried_all: bool,
    /// Whether a relay to some node was being searched for when the status was last published.
    pub(crate) is_seeking: bool,
    /// This is `None` until the machine first has an address on a network.
    pub(crate) has_network: Option<bool>,
    pub(crate) network_returned_at: Option<Instant>,
    status: watch::Sender<Arc<NetworkStatus>>,
}

impl PersistentNetworkState {
    pub(crate) fn new(
        options: NetworkOptions,
        me: NodeId,
        events: mpsc::Sender<NetworkEvent>,
        streams: mpsc::Sender<BulkStream>,
        status: watch::Sender<Arc<NetworkStatus>>,
    ) -> Self {
        let now = Instant::now();
        let mut dialer = Dialer::new(me, options.seed);
        dialer.set_members(Arc::clone(&options.members));
        for address in options.peers.iter().chain(&options.relays) {
            dialer.add(now, address, AddressOrigin::Configured);
        }
        for address in &options.from_ticket {
            dialer.add(now, address, AddressOrigin::Ticket);
        }
        for address in &options.remembered {
            dialer.add(now, address, AddressOrigin::Remembered);
        }
        Self {
            options,
            listeners: HashMap::new(),
            me,
            dialer,
            links: LinkTable::default(),
            local_addresses: LocalAddressMonitor::default(),
            punch_port: None,
            last_resort_relays: BTreeSet::new(),
            bans: BTreeMap::new(),
            counters: NetworkCounters::default(),
            rate_limiter: RateLimiter::default(),
            to_node: EventSender {
                events,
                backlog: VecDeque::new(),
            },
            streams,
            tried_all: false,
            is_seeking: false,
            has_network: None,
            network_returned_at: None,
            status,
        }
    }

    /// Resets the state after the swarm has ended, and reports all its peers as disconnected.
    pub(crate) fn on_restart(&mut self) {
        tracing::warn!("network task panicked or lost its listener, restarting");
        self.counters.restarts += 1;
        let gone = Arc::clone(&self.status.borrow());
        for peer in &gone.peers {
            let node = peer.node;
            self.to_node.send(NetworkEvent::PeerDown { node });
        }
        // Reset the dialer's connection state but keep its addresses.
        let now = Instant::now();
        let mut dialer = Dialer::new(self.me, self.options.seed);
        dialer.set_members(Arc::clone(self.dialer.members()));
        for (address, origin) in self.dialer.known_addresses() {
            dialer.add(now, &address, origin);
        }
        self.dialer = dialer;
        self.publish_status(Vec::new(), Vec::new());
    }

    /// This node's address through `relay`, if the options name that relay.
    pub(crate) fn configured_circuit(&self, relay: NodeId) -> Option<Multiaddr> {
        let mut relays = self.options.relays.iter().filter_map(split);
        let (_, address) = relays.find(|(node, _)| *node == Some(relay))?;
        Some(through(relay, &address))
    }

    /// Handles a command while there is no swarm: stores its effect if possible, or refuses it.
    pub(crate) fn handle_while_down(&mut self, command: NetworkCommand) {
        match command {
            NetworkCommand::SuggestAddresses(addresses) => self.suggest_addresses(&addresses),
            NetworkCommand::SetMembers(list) => self.dialer.set_members(list),
            NetworkCommand::SpareRelays(nodes) => self.last_resort_relays = nodes,
            NetworkCommand::Ban(node, time, why) => {
                self.ban(node, time, why);
            }
            // The other commands are dropped with their reply channels, which refuses them.
            _ => {}
        }
    }

    pub(crate) fn suggest_addresses(&mut self, addresses: &[Multiaddr]) {
        let now = Instant::now();
        for address in addresses {
            let has_node_id = split(address).is_some_and(|(node, _)| node.is_some());
            if has_node_id {
                self.dialer.add(now, address, AddressOrigin::Reported);
            }
        }
    }

    /// Records a ban. Returns the node whose ban was lifted because the table was full, if any.
    pub(crate) fn ban(&mut self, node: NodeId, time: Duration, why: String) -> Option<NodeId> {
        let until = Instant::now() + time;
        if self.bans.get(&node).is_some_and(|ban| ban.until >= until) {
            return None;
        }
        self.bans.insert(node, PeerBan { node, until, why });
        if self.bans.len() <= BANS_MAX {
            return None;
        }
        let first = self.bans.values().min_by_key(|ban| ban.until)?.node;
        self.bans.remove(&first);
        Some(first)
    }

    pub(crate) fn take_expired_bans(&mut self) -> Vec<NodeId> {
        let now = Instant::now();
        let expired = self.bans.iter().filter(|(_, ban)| ban.until <= now);
        let ended: Vec<_> = expired.map(|(node, _)| *node).collect();
        self.bans.retain(|_, ban| ban.until > now);
        ended
    }

    /// Rate-limits a peer's action and reports floods to the node.
    pub(crate) fn rate_limit(&mut self, node: NodeId, activity: PeerActivity) -> RateLimitDecision {
        let decision = self.rate_limiter.charge(Instant::now(), node, activity);
        if let RateLimitDecision::Flood(what) = decision
            && self.to_node.offer(NetworkEvent::Misbehaved { node, what })
        {
            self.rate_limiter.on_reported(node, activity);
        }
        decision
    }

    /// Records the port that a listener got, so that the next swarm uses it too.
    pub(crate) fn keep_port(&mut self, listener: ListenerId, address: &Multiaddr) {
        if let Some(&index) = self.listeners.get(&listener)
            && let Some(Protocol::Tcp(port)) = address.iter().nth(1)
        {
            let configured = &mut self.options.listen[index];
            let fixed = configured.iter().map(|part| match part {
                Protocol::Tcp(0) => Protocol::Tcp(port),
                other => other,
            });
            *configured = fixed.collect();
        }
    }

    pub(crate) fn publish_status(
        &mut self,
        peers: Vec<PeerInfo>,
        listen_addresses: Vec<Multiaddr>,
    ) {
        self.tried_all |= self.dialer.has_tried_all(Instant::now());
        self.status.send_replace(Arc::new(NetworkStatus {
            tried_all: self.tried_all,
            is_seeking: self.is_seeking,
            has_lost_network: self.has_network == Some(false),
            network_returned_at: self.network_returned_at,
            persistent_peers: self.dialer.persistent_peers(),
            peers,
            listen_addresses,
            bans: self.bans.values().cloned().collect(),
            counters: self.counters,
        }));
    }
}

/// The sending end of the node's event queue.
pub(crate) struct EventSender {
    events: mpsc::Sender<NetworkEvent>,
    /// Events that did not fit the queue but must not be dropped. `send` bounds them to one `PeerUp` and one `PeerDown`
    /// per node and one event per listen address: it skips duplicates, and a `PeerDown` cancels a waiting `PeerUp`.
    backlog: VecDeque<NetworkEvent>,
}

impl EventSender {
    /// Delivers an event now, or as soon as the queue has capacity.
    pub(crate) fn send(&mut self, event: NetworkEvent) {
        match &event {
            NetworkEvent::PeerDown { node: gone } => {
                let undelivered = self.backlog.iter().rposition(
                    |event| matches!(event, NetworkEvent::PeerUp { node, .. } if node == gone),
                );
                if let Some(index) = undelivered {
                    self.backlog.remove(index);
                    return;
                }
            }
            NetworkEvent::Listening(address) => {
                let mut waiting = self.backlog.iter();
                if waiting
                    .any(|event| matches!(event, NetworkEvent::Listening(at) if at == address))
                {
                    return;
                }
            }
            _ => {}
        }
        if !self.backlog.is_empty() {
            self.backlog.push_back(event);
        } else if let Err(mpsc::error::TrySendError::Full(event)) = self.events.try_send(event) {
            self.backlog.push_back(event);
        }
    }

    /// Delivers an event if the queue has capacity. Returns `false` if it was dropped.
    pub(crate) fn offer(&mut self, event: NetworkEvent) -> bool {
        // Never overtake the backlog: `PeerUp` must arrive before the peer's messages.
        self.backlog.is_empty() && self.events.try_send(event).is_ok()
    }

    /// Delivers one backlog event, or waits forever if the backlog is empty. Cancel safe.
    pub(crate) async fn flush(&mut self) {
        if self.backlog.is_empty() {
            return std::future::pending().await;
        }
        match self.events.reserve().await {
            Ok(permit) => permit.send(self.backlog.pop_front().expect("checked above")),
            // The receiver was dropped.
            Err(_) => self.backlog.clear(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::event::ConnectionDirection;

    fn channel(capacity: usize) -> (EventSender, mpsc::Receiver<NetworkEvent>) {
        let (events, queue) = mpsc::channel(capacity);
        let backlog = VecDeque::new();
        (EventSender { events, backlog }, queue)
    }

    fn up(n: u8) -> NetworkEvent {
        NetworkEvent::PeerUp {
            node: NodeId::from_bytes([n; 32]),
            address: Multiaddr::empty(),
            direction: ConnectionDirection::Inbound,
        }
    }

    fn down(n: u8) -> NetworkEvent {
        NetworkEvent::PeerDown {
            node: NodeId::from_bytes([n; 32]),
        }
    }

    #[tokio::test]
    async fn ups_and_downs_survive_a_full_queue_in_order() {
        let (mut sender, mut queue) = channel(1);
        for event in [up(1), down(1), up(2), up(3), down(2), up(1)] {
            sender.send(event);
        }
        assert!(!sender.offer(down(9)));
        let mut delivered = Vec::new();
        while let Ok(event) = queue.try_recv() {
            delivered.push(format!("{event:?}"));
            if !sender.backlog.is_empty() {
                sender.flush().await;
            }
        }
        let configured = [up(1), down(1), up(3), up(1)];
        assert_eq!(delivered, configured.map(|event| format!("{event:?}")));
    }

    #[test]
    fn a_peer_that_flaps_does_not_fill_the_backlog() {
        let (mut sender, _queue) = channel(1);
        sender.send(up(9));
        for _ in 0..1000 {
            sender.send(up(1));
            sender.send(down(1));
        }
        assert!(sender.backlog.len() <= 2, "{}", sender.backlog.len());
    }
}
