//! The simulated world: hosts, network and event loop.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::NodeId;
use attic_p2p::member_list::MemberList;
use attic_p2p::provider;
use attic_p2p::wire::Frame;

use crate::content::{Content, Ledger, NarIndex};
use crate::credentials::Credentials;
use crate::event_queue::{EventQueue, Note, Trace};
use crate::flow::{Flow, FlowId, Packet};
use crate::host::{Host, HostState};
use crate::index::Index;
use crate::link::Links;
use crate::measurements::Measurements;
use crate::message::{Envelope, Message};
use crate::mutant::Mutant;
use crate::oracle::Oracle;
use crate::scenario::Cluster;
use crate::script::{Act, Script};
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

pub(crate) struct World {
    pub(crate) events: EventQueue<WorldEvent>,
    pub(crate) random: TestRng,
    pub(crate) credentials: Credentials,
    pub(crate) links: Links,
    pub(crate) flows: BTreeMap<FlowId, Flow>,
    pub(crate) hosts: Vec<Host>,
    pub(crate) by_node: BTreeMap<NodeId, Index>,
    pub(crate) members: Arc<MemberList>,
    pub(crate) content: Content,
    pub(crate) ledger: Ledger,
    pub(crate) script: Script,
    pub(crate) oracle: Oracle,
    pub(crate) measurements: Measurements,
    pub(crate) trace: Trace,
    pub(crate) mutant: Option<Mutant>,
    /// Pairs that are about to try to connect.
    pub(crate) dials_pending: BTreeSet<(Index, Index)>,
    pub(crate) next_session: u64,
    /// End of the reconnection phase after a partition heals.
    pub(crate) reconnecting_until: Duration,
    pub(crate) cluster: Cluster,
}

/// A scheduled event.
pub(crate) enum WorldEvent {
    Act(Act),
    Dial(Index, Index),
    Connected(Index, Index),
    Notice {
        at: Index,
        other: Index,
        session: u64,
    },
    /// The last byte left the sender.
    Left(Box<Envelope>),
    /// The last byte is at the receiver's end of the wire.
    Reached(Box<Envelope>),
    Arrived(Box<Envelope>),
    /// Like `Reached`, on a slow line.
    PacketReached(FlowId, Box<Packet>),
    PacketArrived(FlowId, Box<Packet>),
    /// A timer of a host, with the incarnation that set it.
    Timer(Index, u64, Timer),
    Inspect,
}

/// An event within one host.
pub(crate) enum Timer {
    Request(u64),
    Dialer,
    Dialed(Index),
    Replica,
    Fetch(NarIndex),
    Provider(provider::ProviderEvent),
    Sweep,
    Retry,
    GossipRound,
    Replicate(NarIndex),
    Misbehave,
}

impl World {
    /// Time since the start.
    pub(crate) fn now(&self) -> Duration {
        self.events.now()
    }

    /// Whether this mutant is active.
    pub(crate) fn is(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    pub(crate) fn index(&self, node: NodeId) -> Option<Index> {
        self.by_node.get(&node).copied()
    }

    pub(crate) fn note(&mut self, what: Note, numbers: [u64; 3]) {
        self.trace.note(self.events.now(), what, numbers);
    }

    /// Runs until the cluster has stayed settled, the deadline passes, or an invariant is violated.
    pub(crate) fn run(&mut self) {
        self.events.after(Duration::ZERO, WorldEvent::Inspect);
        while !self.is_over() {
            let end = self.script.deadline();
            let Some(event) = self.events.next(end) else {
                self.oracle_deadline();
                return;
            };
            self.handle(event);
        }
        self.oracle_end();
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
            WorldEvent::Connected(one, other) => self.connected(one, other),
            WorldEvent::Notice { at, other, session } => self.notice(at, other, session),
            WorldEvent::Left(envelope) => self.left(envelope),
            WorldEvent::Reached(envelope) => self.reached(envelope),
            WorldEvent::Arrived(envelope) => {
                let message = &envelope.message;
                self.hear(envelope.to, envelope.from, message.stream(), message.len());
                self.arrived(*envelope);
            }
            WorldEvent::PacketReached(flow, packet) => self.packet_reached(flow, packet),
            WorldEvent::PacketArrived(flow, packet) => self.packet_arrived(flow, *packet),
            WorldEvent::Inspect => self.inspect(),
            WorldEvent::Timer(at, incarnation, timer) => {
                // A sleeping host rechecks everything on waking.
                if self.hosts[at].incarnation == incarnation && self.hosts[at].is_running() {
                    self.fire(at, timer);
                }
            }
        }
    }

    fn set_timer(&mut self, at: Index, after: Duration, timer: Timer) {
        let incarnation = self.hosts[at].incarnation;
        self.events
            .after(after, WorldEvent::Timer(at, incarnation, timer));
    }

    fn fire(&mut self, at: Index, timer: Timer) {
        match timer {
            Timer::Request(id) => self.check_request(at, id),
            Timer::Dialer => _ = self.dialer_tick(at),
            Timer::Dialed(other) => _ = self.dial_ended(at, other),
            Timer::Replica => self.replica_wake(at),
            Timer::Fetch(nar) => self.fetch_wake(at, nar),
            Timer::Provider(event) => self.drive_provider(at, event),
            Timer::Sweep => self.sweep(at),
            Timer::Retry => self.begin_more(at),
            Timer::GossipRound => self.gossip_round(at),
            Timer::Replicate(nar) => self.replicate(at, nar, self.cluster.copies),
            Timer::Misbehave => self.misbehave(at),
        }
    }

    /// `None` if the hosts are not connected.
    fn envelope(&self, from: Index, to: Index, message: Message) -> Option<Box<Envelope>> {
        Some(Box::new(Envelope {
            from,
            to,
            session: *self.hosts[from].links.get(&to)?,
            message,
        }))
    }

    /// Sends a message, or drops it if the hosts are not connected.
    pub(crate) fn send(&mut self, from: Index, to: Index, message: Message) {
        let Some(envelope) = self.envelope(from, to, message) else {
            return;
        };
        let now = self.now();
        let len = envelope.message.len();
        self.count(from, &envelope.message, len);
        self.oracle_contact(from, "sends to", to);
        if let Some(line) = self.line_between(from, to) {
            self.send_over(line, *envelope);
        } else if envelope.message.is_large() {
            let at = self.hosts[from].up.pass(now, len);
            self.events.at(at, WorldEvent::Left(envelope));
        } else if self.links.reaches(from, to) {
            let at = self.links.arrival(now, (from, to), &mut self.random);
            self.events.at(at, WorldEvent::Arrived(envelope));
        }
    }

    fn count(&mut self, from: Index, message: &Message, len: u64) {
        let traffic = &mut self.hosts[from].traffic;
        match message {
            Message::SyncRequest { .. } | Message::SyncResponse { .. } => traffic.sync += len,
            Message::Frame { frame, .. } => {
                traffic.bulk += len;
                if let Frame::Data { bytes, .. } | Frame::Delta { bytes, .. } = frame {
                    traffic.chunks += bytes.len() as u64;
                }
            }
            Message::Fetching { .. } | Message::Keep { .. } => traffic.bulk += len,
            Message::Gossip { .. } | Message::IHave(_) | Message::IWant(_) => {
                traffic.gossip += len;
            }
        }
    }

    fn left(&mut self, envelope: Box<Envelope>) {
        self.report_sent(&envelope);
        if self.links.reaches(envelope.from, envelope.to) {
            let transit = self.links.transit(&mut self.random);
            self.events.after(transit, WorldEvent::Reached(envelope));
        }
    }

    /// Tells the sender's provider that a chunk has left.
    fn report_sent(&mut self, envelope: &Envelope) {
        let Envelope { from, to, .. } = *envelope;
        let is_open = self.hosts[from].links.get(&to) == Some(&envelope.session);
        if let Message::Frame { frame, .. } = &envelope.message
            && let Frame::Data { bytes, .. } | Frame::Delta { bytes, .. } = frame
            && is_open
            && self.hosts[from].is_running()
        {
            let peer = self.hosts[to].node;
            let bytes = bytes.len() as u64;
            self.drive_provider(from, provider::ProviderEvent::Sent { peer, bytes });
        }
    }

    fn reached(&mut self, envelope: Box<Envelope>) {
        let len = envelope.message.len();
        let now = self.now();
        let at = self.hosts[envelope.to].down.pass(now, len);
        self.events.at(at, WorldEvent::Arrived(envelope));
    }

    fn arrived(&mut self, envelope: Envelope) {
        let from = envelope.from;
        let to = envelope.to;
        let session = envelope.session;
        if self.hosts[to].links.get(&from) != Some(&session) {
            return self.note(Note::Lost, [from as u64, to as u64, session]);
        }
        if self.hosts[to].state == HostState::Asleep {
            self.hosts[to].inbox.push(envelope);
            return self.hosts[to].inbox.truncate(INBOX_MAX);
        }
        let message = envelope.message;
        self.note(Note::Arrived, [from as u64, to as u64, message.len()]);
        self.oracle_contact(to, "receives from", from);
        match message {
            Message::Gossip { id, bytes } => self.gossip_arrived(from, to, id, bytes),
            Message::IHave(ids) => self.offered(from, to, ids),
            Message::IWant(ids) => self.wanted(from, to, &ids),
            Message::SyncRequest { id, bytes } => self.request_arrived(from, to, id, bytes),
            Message::SyncResponse { id, bytes } => self.response_arrived(from, to, id, Some(bytes)),
            Message::Frame { frame, identity } => self.frame_arrived(from, to, frame, identity),
            Message::Fetching { nar, begun } => self.peer_fetches(from, to, nar, begun),
            Message::Keep { nar } => self.replication_requested(to, nar),
        }
    }
}

/// Messages that the OS buffers for a sleeping host.
const INBOX_MAX: usize = 256;
