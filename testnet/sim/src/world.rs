//! The simulated world: hosts, network and event loop.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use attic_p2p::ids::NodeId;
use attic_p2p::provider;
use attic_p2p::wire::Frame;

use crate::agenda::{Agenda, Note, Trace};
use crate::content::{Content, Ledger, ThingIndex};
use crate::credentials::Credentials;
use crate::host::{Host, State};
use crate::index::Index;
use crate::link::Links;
use crate::message::{Envelope, Message};
use crate::mutant::Mutant;
use crate::scenario::Cluster;
use crate::seed::Seed;
use crate::tally::Tally;
use crate::world::oracle::Oracle;
use crate::world::script::{Act, Script};

pub(crate) mod byzantine;
pub(crate) mod connect;
pub(crate) mod exchange;
mod gossip;
pub(crate) mod logs;
pub(crate) mod oracle;
pub(crate) mod script;
pub(crate) mod serving;
pub(crate) mod sources;

pub(crate) struct World {
    pub(crate) agenda: Agenda<Happening>,
    pub(crate) random: Seed,
    pub(crate) credentials: Credentials,
    pub(crate) links: Links,
    pub(crate) hosts: Vec<Host>,
    pub(crate) by_node: BTreeMap<NodeId, Index>,
    pub(crate) content: Content,
    pub(crate) ledger: Ledger,
    pub(crate) script: Script,
    pub(crate) oracle: Oracle,
    pub(crate) tally: Tally,
    pub(crate) trace: Trace,
    pub(crate) mutant: Option<Mutant>,
    /// Pairs that are about to try to connect.
    pub(crate) seeking: BTreeSet<(Index, Index)>,
    pub(crate) next_session: u64,
    /// End of the reconnection phase after a partition heals.
    pub(crate) parted_until: Duration,
    pub(crate) cluster: Cluster,
}

/// A scheduled event.
pub(crate) enum Happening {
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
    /// A timer of a host, with the incarnation that set it.
    Timer(Index, u64, Timer),
    Inspect,
}

/// An event within one host.
pub(crate) enum Timer {
    Unanswered { to: Index, id: u64 },
    Replica,
    Fetch(ThingIndex),
    Provider(provider::Event),
    Sweep,
    Retry,
    GossipRound,
    Replicate(ThingIndex),
    Mischief,
}

impl World {
    /// Time since the start.
    pub(crate) fn now(&self) -> Duration {
        self.agenda.now()
    }

    /// Whether this mutant is active.
    pub(crate) fn is(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    pub(crate) fn index(&self, node: NodeId) -> Option<Index> {
        self.by_node.get(&node).copied()
    }

    pub(crate) fn note(&mut self, what: Note, numbers: [u64; 3]) {
        self.trace.note(self.agenda.now(), what, numbers);
    }

    /// Runs until the cluster has stayed settled, the deadline passes, or an invariant is violated.
    pub(crate) fn run(&mut self) {
        self.agenda.after(Duration::ZERO, Happening::Inspect);
        while !self.is_over() {
            let end = self.script.deadline();
            let Some(happening) = self.agenda.next(end) else {
                self.oracle_deadline();
                return;
            };
            self.happen(happening);
        }
        self.oracle_end();
    }

    fn is_over(&self) -> bool {
        let end = self.oracle.settled_at.map(|at| at + self.script.linger);
        let stayed = end.is_some_and(|end| self.now() >= end);
        stayed || !self.oracle.violations.is_empty()
    }

    fn happen(&mut self, happening: Happening) {
        match happening {
            Happening::Act(act) => self.act_out(act),
            Happening::Dial(one, other) => self.dial(one, other),
            Happening::Connected(one, other) => self.connected(one, other),
            Happening::Notice { at, other, session } => self.notice(at, other, session),
            Happening::Left(envelope) => self.left(envelope),
            Happening::Reached(envelope) => self.reached(envelope),
            Happening::Arrived(envelope) => self.arrived(*envelope),
            Happening::Inspect => self.inspect(),
            Happening::Timer(at, life, timer) => {
                // A sleeping host rechecks everything on waking.
                if self.hosts[at].life == life && self.hosts[at].is_running() {
                    self.fire(at, timer);
                }
            }
        }
    }

    fn set_timer(&mut self, at: Index, after: Duration, timer: Timer) {
        let life = self.hosts[at].life;
        self.agenda.after(after, Happening::Timer(at, life, timer));
    }

    fn fire(&mut self, at: Index, timer: Timer) {
        match timer {
            Timer::Unanswered { to, id } => self.answered(to, at, id, None),
            Timer::Replica => self.replica_wake(at),
            Timer::Fetch(thing) => self.fetch_wake(at, thing),
            Timer::Provider(event) => self.drive_provider(at, event),
            Timer::Sweep => self.sweep(at),
            Timer::Retry => self.begin_more(at),
            Timer::GossipRound => self.gossip_round(at),
            Timer::Replicate(thing) => self.replicate(at, thing, self.cluster.copies),
            Timer::Mischief => self.mischief(at),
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
        let (now, len) = (self.now(), envelope.message.len());
        self.count(from, &envelope.message, len);
        self.oracle_contact(from, "sends to", to);
        if envelope.message.is_large() {
            let at = self.hosts[from].up.pass(now, len);
            self.agenda.at(at, Happening::Left(envelope));
        } else if self.links.reaches(from, to) {
            let at = self.links.arrival(now, (from, to), &mut self.random);
            self.agenda.at(at, Happening::Arrived(envelope));
        }
    }

    fn count(&mut self, from: Index, message: &Message, len: u64) {
        let traffic = &mut self.hosts[from].traffic;
        match message {
            Message::SyncRequest { .. } | Message::SyncResponse { .. } => traffic.sync += len,
            Message::Frame { frame, .. } => {
                traffic.bulk += len;
                if let Frame::Data { bytes, .. } = frame {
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
        let Envelope { from, to, .. } = *envelope;
        let stands = self.hosts[from].links.get(&to) == Some(&envelope.session);
        if let Message::Frame { frame, .. } = &envelope.message
            && let Frame::Data { bytes, .. } = frame
            && stands
            && self.hosts[from].is_running()
        {
            let (peer, bytes) = (self.hosts[to].node, bytes.len() as u64);
            self.drive_provider(from, provider::Event::Sent { peer, bytes });
        }
        if self.links.reaches(from, to) {
            let transit = self.links.transit(&mut self.random);
            self.agenda.after(transit, Happening::Reached(envelope));
        }
    }

    fn reached(&mut self, envelope: Box<Envelope>) {
        let len = envelope.message.len();
        let now = self.now();
        let at = self.hosts[envelope.to].down.pass(now, len);
        self.agenda.at(at, Happening::Arrived(envelope));
    }

    fn arrived(&mut self, envelope: Envelope) {
        let (from, to, session) = (envelope.from, envelope.to, envelope.session);
        if self.hosts[to].links.get(&from) != Some(&session) {
            return self.note(Note::Lost, [from as u64, to as u64, session]);
        }
        if self.hosts[to].state == State::Asleep {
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
            Message::SyncRequest { id, bytes } => self.asked(from, to, id, bytes),
            Message::SyncResponse { id, bytes } => self.answered(from, to, id, Some(bytes)),
            Message::Frame { frame, truth } => self.frame_arrived(from, to, frame, truth),
            Message::Fetching { thing, begun } => self.peer_fetches(from, to, thing, begun),
            Message::Keep { thing } => self.asked_to_keep(to, thing),
        }
    }
}

/// Messages that the OS buffers for a sleeping host.
const INBOX_MAX: usize = 256;
