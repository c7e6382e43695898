//! Models one direction of a connection over a slow line.
//!
//! Messages are cut into packets. Streams take turns, as in yamux, and a window bounds the bytes
//! under way, as in TCP.

use std::collections::VecDeque;
use std::time::Duration;

use crate::index::HostIndex;
use crate::message::{MessageEnvelope, StreamKind};
use crate::scenario::network::SlowLine;

pub(crate) struct PacketFlow {
    line: SlowLine,
    /// The streams that have something to send, in turn.
    queues: VecDeque<StreamQueue>,
    in_flight: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FlowId {
    pub(crate) from: HostIndex,
    pub(crate) to: HostIndex,
    pub(crate) session: u64,
}

pub(crate) struct Packet {
    pub(crate) stream: StreamKind,
    pub(crate) len: u64,
    /// The message whose last byte it carries.
    pub(crate) completes: Option<MessageEnvelope>,
}

struct StreamQueue {
    stream: StreamKind,
    messages: VecDeque<MessageEnvelope>,
    /// Bytes of the first message that have left.
    sent: u64,
}

impl PacketFlow {
    pub(crate) fn new(line: SlowLine) -> PacketFlow {
        PacketFlow {
            line,
            queues: VecDeque::new(),
            in_flight: 0,
        }
    }

    pub(crate) fn push(&mut self, envelope: MessageEnvelope) {
        let stream = envelope.message.stream();
        match self.queues.iter_mut().find(|queue| queue.stream == stream) {
            Some(queue) => queue.messages.push_back(envelope),
            None => self.queues.push_back(StreamQueue {
                stream,
                messages: VecDeque::from([envelope]),
                sent: 0,
            }),
        }
    }

    /// The next packet, if the window has room.
    pub(crate) fn pop(&mut self) -> Option<Packet> {
        if self.in_flight >= self.line.bytes_in(self.line.latency.0 + QUEUE_TIME) {
            return None;
        }
        let mut queue = self.queues.pop_front()?;
        let left = queue.messages[0].message.len() - queue.sent;
        let len = left.min(self.line.bytes_in(PACKET_TIME).max(PACKET_LEN_MIN));
        let mut packet = Packet {
            stream: queue.stream,
            len,
            completes: None,
        };
        self.in_flight += len;
        queue.sent += len;
        if len == left {
            packet.completes = queue.messages.pop_front();
            queue.sent = 0;
        }
        if !queue.messages.is_empty() {
            self.queues.push_back(queue);
        }
        Some(packet)
    }

    pub(crate) fn acknowledge(&mut self, packet: &Packet) {
        self.in_flight -= packet.len;
    }
}

/// Each busy connection makes the line's queue this much longer.
const QUEUE_TIME: Duration = Duration::from_millis(200);
const PACKET_LEN_MIN: u64 = 1_400;
/// Faster lines have longer packets, which saves events.
const PACKET_TIME: Duration = Duration::from_millis(5);
