//! Passes gossip between simulated hosts.

use std::time::Duration;

use attic_p2p::replica::{GossipDecision, ReplicaEvent};
use bytes::Bytes;

use crate::gossip::MessageId;
use crate::index::Index;
use crate::message::Message;
use crate::mutant::Mutant;
use crate::world::{Timer, World, WorldEvent};

impl World {
    pub(crate) fn publish(&mut self, at: Index, bytes: Bytes) {
        let id = message_id(&bytes);
        let now = self.now();
        let forgets = !self.is(Mutant::RemembersAllGossip);
        self.hosts[at].gossip.is_new(now, id, forgets);
        self.pass_on(at, None, id, bytes);
    }

    /// Forwards a received message if the replica accepts it.
    pub(crate) fn gossip_arrived(&mut self, from: Index, at: Index, id: MessageId, bytes: Bytes) {
        let now = self.now();
        let forgets = !self.is(Mutant::RemembersAllGossip);
        let gossip = &mut self.hosts[at].gossip;
        let is_silenced = (gossip.rejected.get(&from)).is_some_and(|count| *count >= REJECTED_MAX);
        if is_silenced || !gossip.is_new(now, id, forgets) {
            self.measurements.duplicates += u64::from(!is_silenced);
            return;
        }
        self.measurements.gossiped += 1;
        let node = self.hosts[from].node;
        let event = ReplicaEvent::Gossip {
            from: node,
            bytes: bytes.clone(),
        };
        match self.drive_replica(at, event) {
            Some(GossipDecision::Accept) => self.pass_on(at, Some(from), id, bytes),
            Some(GossipDecision::Reject) => {
                *self.hosts[at].gossip.rejected.entry(from).or_default() += 1;
            }
            Some(GossipDecision::Ignore) | None => {}
        }
    }

    fn pass_on(&mut self, at: Index, from: Option<Index>, id: MessageId, bytes: Bytes) {
        let now = self.now();
        let gossip = &mut self.hosts[at].gossip;
        gossip.keep(now, id, bytes.clone());
        let to: Vec<Index> = gossip.mesh.iter().copied().collect();
        if !std::mem::replace(&mut gossip.round_planned, true) {
            self.set_timer(at, ROUND, Timer::GossipRound);
        }
        for to in to.into_iter().filter(|to| Some(*to) != from) {
            let bytes = bytes.clone();
            self.send_gossip(at, to, Message::Gossip { id, bytes });
        }
    }

    /// Advertises recent messages to some peers outside the mesh.
    pub(crate) fn gossip_round(&mut self, at: Index) {
        let now = self.now();
        let gossip = &mut self.hosts[at].gossip;
        gossip.round_planned = false;
        let recent = gossip
            .recent
            .iter()
            .filter(|(at, ..)| *at + ADVERTISED_FOR > now);
        let ids: Vec<MessageId> = recent.map(|(_, id, _)| *id).collect();
        if ids.is_empty() {
            return;
        }
        gossip.round_planned = true;
        let mut others = self.outside_mesh(at);
        for _ in 0..LAZY.min(others.len()) {
            let chosen = self.random.below(others.len() as u64) as usize;
            let to = others.swap_remove(chosen);
            self.send_gossip(at, to, Message::IHave(ids.clone()));
        }
        self.set_timer(at, ROUND, Timer::GossipRound);
    }

    fn outside_mesh(&self, at: Index) -> Vec<Index> {
        let is_outside = |other: &Index| !self.hosts[at].gossip.mesh.contains(other);
        let peers = self.hosts[at].links.keys().copied();
        peers.filter(is_outside).collect()
    }

    pub(crate) fn offered(&mut self, from: Index, at: Index, ids: Vec<MessageId>) {
        let seen = &self.hosts[at].gossip.seen;
        let missed: Vec<MessageId> = ids.into_iter().filter(|id| !seen.contains(id)).collect();
        if !missed.is_empty() {
            self.send_gossip(at, from, Message::IWant(missed));
        }
    }

    pub(crate) fn wanted(&mut self, from: Index, at: Index, ids: &[MessageId]) {
        let recent = &self.hosts[at].gossip.recent;
        let wanted: Vec<_> = recent
            .iter()
            .filter(|(_, id, _)| ids.contains(id))
            .map(|(_, id, bytes)| (*id, bytes.clone()))
            .collect();
        for (id, bytes) in wanted {
            self.send_gossip(at, from, Message::Gossip { id, bytes });
        }
    }

    /// Sends gossip, subject to loss.
    pub(crate) fn send_gossip(&mut self, from: Index, to: Index, message: Message) {
        let Some(envelope) = self.envelope(from, to, message) else {
            return;
        };
        let overhead = match envelope.message {
            Message::Gossip { .. } => ENVELOPE,
            _ => 40,
        };
        self.hosts[from].traffic.gossip += envelope.message.len() + overhead;
        if !self.links.reaches(from, to) {
            return;
        }
        for after in self.links.gossip(&mut self.random) {
            let copy = envelope.clone();
            match self.line_between(from, to) {
                Some(line) => self.send_over(line, *copy),
                None => self.events.after(after, WorldEvent::Arrived(copy)),
            }
        }
    }

    /// Grafts a new connection into the mesh if either host has too few neighbours.
    pub(crate) fn mesh_gained(&mut self, one: Index, other: Index) {
        let lacks = |at: Index| self.hosts[at].gossip.mesh.len() < MESH_LOW;
        if lacks(one) || lacks(other) {
            self.graft(one, other);
        }
    }

    /// A connection is gone; the host looks for other neighbours if it has few left.
    pub(crate) fn mesh_lost(&mut self, at: Index, other: Index) {
        self.hosts[at].gossip.mesh.remove(&other);
        self.hosts[other].gossip.mesh.remove(&at);
        if self.hosts[at].gossip.mesh.len() >= MESH_LOW {
            return;
        }
        let mut candidates = self.outside_mesh(at);
        while self.hosts[at].gossip.mesh.len() < MESH && !candidates.is_empty() {
            let chosen = self.random.below(candidates.len() as u64) as usize;
            let other = candidates.swap_remove(chosen);
            self.graft(at, other);
        }
    }

    fn graft(&mut self, one: Index, other: Index) {
        let linked = |at: Index, to: Index| self.hosts[at].links.contains_key(&to);
        let full = |at: Index| self.hosts[at].gossip.mesh.len() >= MESH_HIGH;
        if linked(one, other) && linked(other, one) && !full(one) && !full(other) {
            self.hosts[one].gossip.mesh.insert(other);
            self.hosts[other].gossip.mesh.insert(one);
        }
    }
}

pub(crate) fn message_id(bytes: &[u8]) -> MessageId {
    let hash = blake3::hash(bytes);
    *hash.as_bytes().first_chunk().expect("16 of 32 bytes")
}

/// These match the node's gossipsub configuration.
const MESH: usize = 4;
const MESH_LOW: usize = 3;
const MESH_HIGH: usize = 8;
const LAZY: usize = 3;
const ROUND: Duration = Duration::from_secs(1);
const ADVERTISED_FOR: Duration = Duration::from_secs(5);
/// Rejected messages that silence a peer.
const REJECTED_MAX: u32 = 4;
/// Gossipsub overhead per message: author, sequence number, topic, signature.
const ENVELOPE: u64 = 200;
