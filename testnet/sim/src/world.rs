//! The simulated world: hosts, network and event loop.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::NodeId;
use attic_p2p::member_list::MemberList;
use attic_p2p::provider;
use attic_p2p::wire::Frame;

use crate::content::{NarCatalog, NarIndex, RecordLedger};
use crate::credentials::ClusterCredentials;
use crate::event_queue::{EventQueue, TraceEventKind, TraceHasher};
use crate::flow::{FlowId, Packet, PacketFlow};
use crate::host::{HostRunState, SimulatedHost};
use crate::index::HostIndex;
use crate::link::NetworkModel;
use crate::measurements::RunMeasurements;
use crate::message::{HostMessage, MessageEnvelope};
use crate::mutant::Mutant;
use crate::oracle::OracleState;
use crate::scenario::ClusterSpec;
use crate::script::{ScriptProgress, ScriptedAction};
use crate::seed::TestRng;

pub(crate) mod byzantine;
pub(crate) mod connect;
mod dialing;
pub(crate) mod exchange;
mod gossip;
mod lines;
mod liveness;
pub(crate) mod logs;
pub(crate) mod oracle;
pub(crate) mod script;
pub(crate) mod serving;
pub(crate) mod sources;

pub(crate) struct SimulatedWorld {
    pub(crate) events: EventQueue<WorldEvent>,
    pub(crate) random: TestRng,
    pub(crate) credentials: ClusterCredentials,
    pub(crate) links: NetworkModel,
    pub(crate) flows: BTreeMap<FlowId, PacketFlow>,
    pub(crate) hosts: Vec<SimulatedHost>,
    pub(crate) by_node: BTreeMap<NodeId, HostIndex>,
    pub(crate) members: Arc<MemberList>,
    pub(crate) content: NarCatalog,
    pub(crate) ledger: RecordLedger,
    pub(crate) script: ScriptProgress,
    pub(crate) oracle: OracleState,
    pub(crate) measurements: RunMeasurements,
    pub(crate) trace: TraceHasher,
    pub(crate) mutant: Option<Mutant>,
    /// Pairs that are about to try to connect.
    pub(crate) dials_pending: BTreeSet<(HostIndex, HostIndex)>,
    pub(crate) next_session: u64,
    /// End of the reconnection phase after a partition heals.
    pub(crate) reconnecting_until: Duration,
    pub(crate) cluster: ClusterSpec,
}

pub(crate) enum WorldEvent {
    Act(ScriptedAction),
    Dial(HostIndex, HostIndex),
    Connected(HostIndex, HostIndex),
    Notice {
        at: HostIndex,
        other: HostIndex,
        session: u64,
    },
    /// The last byte left the sender.
    Left(Box<MessageEnvelope>),
    /// The last byte is at the receiver's end of the wire.
    Reached(Box<MessageEnvelope>),
    Arrived(Box<MessageEnvelope>),
    /// Like `Reached`, on a slow line.
    PacketReached(FlowId, Box<Packet>),
    PacketArrived(FlowId, Box<Packet>),
    /// A timer of a host, with the incarnation that set it.
    Timer(HostIndex, u64, HostTimer),
    Inspect,
}

/// An event within one host.
pub(crate) enum HostTimer {
    Request(u64),
    Dialer,
    Dialed(HostIndex),
    Replica,
    Fetch(NarIndex),
    Provider(provider::ProviderEvent),
    Sweep,
    Retry,
    GossipRound,
    Replicate(NarIndex),
    Misbehave,
}

impl SimulatedWorld {
    /// Time since the start.
    pub(crate) fn now(&self) -> Duration {
        self.events.now()
    }

    pub(crate) fn has_mutant(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    pub(crate) fn index(&self, node: NodeId) -> Option<HostIndex> {
        self.by_node.get(&node).copied()
    }

    pub(crate) fn trace_event(&mut self, what: TraceEventKind, numbers: [u64; 3]) {
        self.trace.record(self.events.now(), what, numbers);
    }

    /// Runs until the cluster has stayed settled, the deadline passes, or an invariant is violated.
    pub(crate) fn run(&mut self) {
        self.events.after(Duration::ZERO, WorldEvent::Inspect);
        while !self.is_over() {
            let end = self.script.deadline();
            let Some(event) = self.events.next(end) else {
                self.check_deadline();
                return;
            };
            self.handle(event);
        }
        self.check_final_state();
    }

    fn is_over(&self) -> bool {
        let end = self.oracle.settled_at.map(|at| at + self.script.linger);
        let stayed = end.is_some_and(|end| self.now() >= end);
        stayed || !self.oracle.violations.is_empty()
    }

    fn handle(&mut self, event: WorldEvent) {
        match event {
            WorldEvent::Act(act) => self.perform(act),
            WorldEvent::Dial(one, other) => self.dial(one, other),
            WorldEvent::Connected(one, other) => self.on_connected(one, other),
            WorldEvent::Notice { at, other, session } => {
                self.check_connection_loss(at, other, session)
            }
            WorldEvent::Left(envelope) => self.on_sent(envelope),
            WorldEvent::Reached(envelope) => self.on_reached(envelope),
            WorldEvent::Arrived(envelope) => {
                let message = &envelope.message;
                self.record_received(envelope.to, envelope.from, message.stream(), message.len());
                self.on_arrived(*envelope);
            }
            WorldEvent::PacketReached(flow, packet) => self.packet_reached(flow, packet),
            WorldEvent::PacketArrived(flow, packet) => self.packet_arrived(flow, *packet),
            WorldEvent::Inspect => self.inspect(),
            WorldEvent::Timer(at, incarnation, timer) => {
                // A sleeping host rechecks everything on waking.
                if self.hosts[at].incarnation == incarnation && self.hosts[at].is_running() {
                    self.fire_timer(at, timer);
                }
            }
        }
    }

    fn set_timer(&mut self, at: HostIndex, after: Duration, timer: HostTimer) {
        let incarnation = self.hosts[at].incarnation;
        self.events
            .after(after, WorldEvent::Timer(at, incarnation, timer));
    }

    fn fire_timer(&mut self, at: HostIndex, timer: HostTimer) {
        match timer {
            HostTimer::Request(id) => self.check_request(at, id),
            HostTimer::Dialer => _ = self.dialer_tick(at),
            HostTimer::Dialed(other) => _ = self.dial_ended(at, other),
            HostTimer::Replica => self.replica_wake(at),
            HostTimer::Fetch(nar) => self.fetch_wake(at, nar),
            HostTimer::Provider(event) => self.drive_provider(at, event),
            HostTimer::Sweep => self.sweep(at),
            HostTimer::Retry => self.begin_more_downloads(at),
            HostTimer::GossipRound => self.gossip_round(at),
            HostTimer::Replicate(nar) => self.replicate(at, nar, self.cluster.copies),
            HostTimer::Misbehave => self.misbehave(at),
        }
    }

    /// `None` if the hosts are not connected.
    fn envelope(
        &self,
        from: HostIndex,
        to: HostIndex,
        message: HostMessage,
    ) -> Option<Box<MessageEnvelope>> {
        Some(Box::new(MessageEnvelope {
            from,
            to,
            session: *self.hosts[from].links.get(&to)?,
            message,
        }))
    }

    /// Sends a message, or drops it if the hosts are not connected.
    pub(crate) fn send(&mut self, from: HostIndex, to: HostIndex, message: HostMessage) {
        let Some(envelope) = self.envelope(from, to, message) else {
            return;
        };
        let now = self.now();
        let len = envelope.message.len();
        self.count_traffic(from, &envelope.message, len);
        self.check_peer_not_revoked(from, "sends to", to);
        if let Some(line) = self.line_between(from, to) {
            self.send_over(line, *envelope);
        } else if envelope.message.is_large() {
            let at = self.hosts[from].up.enqueue(now, len);
            self.events.at(at, WorldEvent::Left(envelope));
        } else if self.links.reaches(from, to) {
            let at = self.links.arrival_time(now, (from, to), &mut self.random);
            self.events.at(at, WorldEvent::Arrived(envelope));
        }
    }

    fn count_traffic(&mut self, from: HostIndex, message: &HostMessage, len: u64) {
        let traffic = &mut self.hosts[from].traffic;
        match message {
            HostMessage::SyncRequest { .. } | HostMessage::SyncResponse { .. } => {
                traffic.sync += len
            }
            HostMessage::Frame { frame, .. } => {
                traffic.bulk += len;
                if let Frame::Data { bytes, .. } | Frame::Delta { bytes, .. } = frame {
                    traffic.chunks += bytes.len() as u64;
                }
            }
            HostMessage::Fetching { .. } | HostMessage::Keep { .. } => traffic.bulk += len,
            HostMessage::Gossip { .. } | HostMessage::IHave(_) | HostMessage::IWant(_) => {
                traffic.gossip += len;
            }
        }
    }

    fn on_sent(&mut self, envelope: Box<MessageEnvelope>) {
        self.report_sent(&envelope);
        if self.links.reaches(envelope.from, envelope.to) {
            let transit = self.links.transit_time(&mut self.random);
            self.events.after(transit, WorldEvent::Reached(envelope));
        }
    }

    /// Tells the sender's provider that a chunk has left.
    fn report_sent(&mut self, envelope: &MessageEnvelope) {
        let MessageEnvelope { from, to, .. } = *envelope;
        let is_open = self.hosts[from].links.get(&to) == Some(&envelope.session);
        if let HostMessage::Frame { frame, .. } = &envelope.message
            && let Frame::Data { bytes, .. } | Frame::Delta { bytes, .. } = frame
            && is_open
            && self.hosts[from].is_running()
        {
            let peer = self.hosts[to].node;
            let bytes = bytes.len() as u64;
            self.drive_provider(from, provider::ProviderEvent::Sent { peer, bytes });
        }
    }

    fn on_reached(&mut self, envelope: Box<MessageEnvelope>) {
        let len = envelope.message.len();
        let now = self.now();
        let at = self.hosts[envelope.to].down.enqueue(now, len);
        self.events.at(at, WorldEvent::Arrived(envelope));
    }

    fn on_arrived(&mut self, envelope: MessageEnvelope) {
        let from = envelope.from;
        let to = envelope.to;
        let session = envelope.session;
        if self.hosts[to].links.get(&from) != Some(&session) {
            return self.trace_event(TraceEventKind::Lost, [from as u64, to as u64, session]);
        }
        if self.hosts[to].state == HostRunState::Asleep {
            self.hosts[to].inbox.push(envelope);
            return self.hosts[to].inbox.truncate(INBOX_MAX);
        }
        let message = envelope.message;
        self.trace_event(
            TraceEventKind::Arrived,
            [from as u64, to as u64, message.len()],
        );
        self.check_peer_not_revoked(to, "receives from", from);
        match message {
            HostMessage::Gossip { id, bytes } => self.gossip_arrived(from, to, id, bytes),
            HostMessage::IHave(ids) => self.on_ihave(from, to, ids),
            HostMessage::IWant(ids) => self.on_iwant(from, to, &ids),
            HostMessage::SyncRequest { id, bytes } => self.request_arrived(from, to, id, bytes),
            HostMessage::SyncResponse { id, bytes } => {
                self.response_arrived(from, to, id, Some(bytes))
            }
            HostMessage::Frame { frame, identity } => self.frame_arrived(from, to, frame, identity),
            HostMessage::Fetching { nar, begun } => self.peer_fetches(from, to, nar, begun),
            HostMessage::Keep { nar } => self.replication_requested(to, nar),
        }
    }
}

/// Messages that the OS buffers for a sleeping host.
const INBOX_MAX: usize = 256;
