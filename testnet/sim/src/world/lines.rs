//! Carries packets over slow lines. All connections of a host share the queue of its one line.

use std::time::Duration;

use crate::flow::{FlowId, Packet, PacketFlow};
use crate::index::HostIndex;
use crate::message::MessageEnvelope;
use crate::scenario::network::SlowLine;
use crate::scenario::{ByteRate, TimeSpan};
use crate::world::{SimulatedWorld, WorldEvent};

impl SimulatedWorld {
    /// The lines of two hosts in a row; `None` if neither has one.
    pub(crate) fn line_between(&self, one: HostIndex, other: HostIndex) -> Option<SlowLine> {
        let lines = [self.hosts[one].line, self.hosts[other].line];
        lines.into_iter().flatten().reduce(|one, other| SlowLine {
            rate: ByteRate(one.rate.0.min(other.rate.0)),
            latency: TimeSpan(one.latency.0 + other.latency.0),
        })
    }

    /// What a ping would take now.
    pub(crate) fn round_trip(&self, one: HostIndex, other: HostIndex) -> Duration {
        let now = self.now();
        let mut time = 2 * self.links.conditions.latency.0;
        for host in [&self.hosts[one], &self.hosts[other]] {
            if let Some(line) = host.line {
                time += 2 * line.latency.0 + host.up.backlog(now) + host.down.backlog(now);
            }
        }
        time
    }

    pub(crate) fn send_over(&mut self, line: SlowLine, envelope: MessageEnvelope) {
        let id = FlowId {
            from: envelope.from,
            to: envelope.to,
            session: envelope.session,
        };
        let flow = self
            .flows
            .entry(id)
            .or_insert_with(|| PacketFlow::new(line));
        flow.push(envelope);
        self.fill_window(id);
    }

    fn fill_window(&mut self, id: FlowId) {
        let FlowId { from, to, session } = id;
        if self.hosts[from].links.get(&to) != Some(&session) {
            self.flows.remove(&id);
        }
        let now = self.now();
        let latency = self
            .line_between(from, to)
            .map_or(Duration::ZERO, |line| line.latency.0);
        while let Some(packet) = self.flows.get_mut(&id).and_then(PacketFlow::pop) {
            let sent = packet.completes.clone();
            let left = self.hosts[from].up.enqueue(now, packet.len);
            let at = self
                .links
                .arrival_time(left + latency, (from, to), &mut self.random);
            self.events
                .at(at, WorldEvent::PacketReached(id, Box::new(packet)));
            if let Some(envelope) = sent {
                self.report_sent(&envelope);
            }
        }
    }

    pub(crate) fn packet_reached(&mut self, id: FlowId, packet: Box<Packet>) {
        let now = self.now();
        let at = self.hosts[id.to].down.enqueue(now, packet.len);
        self.events.at(at, WorldEvent::PacketArrived(id, packet));
    }

    pub(crate) fn packet_arrived(&mut self, id: FlowId, packet: Packet) {
        if let Some(flow) = self.flows.get_mut(&id) {
            flow.acknowledge(&packet);
        }
        if self.links.reaches(id.from, id.to) {
            self.record_received(id.to, id.from, packet.stream, packet.len);
            if let Some(envelope) = packet.completes {
                self.on_arrived(envelope);
            }
        }
        self.fill_window(id);
    }
}
