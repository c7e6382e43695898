//! Passes gossip between simulated hosts.

use std::time::Duration;

use attic_p2p::replica::{GossipDecision, ReplicaEvent};
use bytes::Bytes;

use crate::gossip::MessageId;
use crate::index::HostIndex;
use crate::message::HostMessage;
use crate::mutant::Mutant;
use crate::world::{HostTimer, SimulatedWorld, WorldEvent};

impl SimulatedWorld {
    pub(crate) fn publish(&mut self, at: HostIndex, bytes: Bytes) {
        let id = message_id(&bytes);
        let now = self.now();
        let forgets = !self.has_mutant(Mutant::RemembersAllGossip);
        self.hosts[at].gossip.is_new(now, id, forgets);
        self.forward_gossip(at, None, id, bytes);
    }

    /// Forwards a received message if the replica accepts it.
    pub(crate) fn gossip_arrived(
        &mut self,
        from: HostIndex,
        at: HostIndex,
        id: MessageId,
        bytes: Bytes,
    ) {
        let now = self.now();
        let forgets = !self.has_mutant(Mutant::RemembersAllGossip);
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
            Some(GossipDecision::Accept) => self.forward_gossip(at, Some(from), id, bytes),
            Some(GossipDecision::Reject) => {
                *self.hosts[at].gossip.rejected.entry(from).or_default() += 1;
            }
            Some(GossipDecision::Ignore) | None => {}
        }
    }

    fn forward_gossip(
        &mut self,
        at: HostIndex,
        from: Option<HostIndex>,
        id: MessageId,
        bytes: Bytes,
    ) {
        let now = self.now();
        let gossip = &mut self.hosts[at].gossip;
        gossip.keep(now, id, bytes.clone());
        let to: Vec<HostIndex> = gossip.mesh.iter().copied().collect();
        if !std::mem::replace(&mut gossip.round_planned, true) {
            self.set_timer(at, ROUND, HostTimer::GossipRound);
        }
        for to in to.into_iter().filter(|to| Some(*to) != from) {
            let bytes = bytes.clone();
            self.send_gossip(at, to, HostMessage::Gossip { id, bytes });
        }
    }

    /// Advertises recent messages to some peers outside the mesh.
    pub(crate) fn gossip_round(&mut self, at: HostIndex) {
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
            self.send_gossip(at, to, HostMessage::IHave(ids.clone()));
        }
        self.set_timer(at, ROUND, HostTimer::GossipRound);
    }

    fn outside_mesh(&self, at: HostIndex) -> Vec<HostIndex> {
        let is_outside = |other: &HostIndex| !self.hosts[at].gossip.mesh.contains(other);
        let peers = self.hosts[at].links.keys().copied();
        peers.filter(is_outside).collect()
    }

    pub(crate) fn on_ihave(&mut self, from: HostIndex, at: HostIndex, ids: Vec<MessageId>) {
        let seen = &self.hosts[at].gossip.seen;
        let missed: Vec<MessageId> = ids.into_iter().filter(|id| !seen.contains(id)).collect();
        if !missed.is_empty() {
            self.send_gossip(at, from, HostMessage::IWant(missed));
        }
    }

    pub(crate) fn on_iwant(&mut self, from: HostIndex, at: HostIndex, ids: &[MessageId]) {
        let recent = &self.hosts[at].gossip.recent;
        let requested: Vec<_> = recent
            .iter()
            .filter(|(_, id, _)| ids.contains(id))
            .map(|(_, id, bytes)| (*id, bytes.clone()))
            .collect();
        for (id, bytes) in requested {
            self.send_gossip(at, from, HostMessage::Gossip { id, bytes });
        }
    }

    /// Sends gossip, subject to loss.
    pub(crate) fn send_gossip(&mut self, from: HostIndex, to: HostIndex, message: HostMessage) {
        let Some(envelope) = self.envelope(from, to, message) else {
            return;
        };
        let overhead = match envelope.message {
            HostMessage::Gossip { .. } => ENVELOPE,
            _ => 40,
        };
        self.hosts[from].traffic.gossip += envelope.message.len() + overhead;
        if !self.links.reaches(from, to) {
            return;
        }
        for after in self.links.gossip_delays(&mut self.random) {
            let copy = envelope.clone();
            match self.line_between(from, to) {
                Some(line) => self.send_over(line, *copy),
                None => self.events.after(after, WorldEvent::Arrived(copy)),
            }
        }
    }

    /// Grafts a new connection into the mesh if either host has too few neighbours.
    pub(crate) fn mesh_on_connected(&mut self, one: HostIndex, other: HostIndex) {
        let needs_neighbours = |at: HostIndex| self.hosts[at].gossip.mesh.len() < MESH_LOW;
        if needs_neighbours(one) || needs_neighbours(other) {
            self.graft(one, other);
        }
    }

    /// A connection is gone; the host looks for other neighbours if it has few left.
    pub(crate) fn mesh_on_disconnected(&mut self, at: HostIndex, other: HostIndex) {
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

    fn graft(&mut self, one: HostIndex, other: HostIndex) {
        let linked = |at: HostIndex, to: HostIndex| self.hosts[at].links.contains_key(&to);
        let full = |at: HostIndex| self.hosts[at].gossip.mesh.len() >= MESH_HIGH;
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
