//! Segments that came before their predecessors.

use std::collections::BTreeMap;

use crate::directory::Directory;
use crate::ids::NodeId;
use crate::segment::Segment;

/// Verified segments that cannot be folded yet, with their senders.
///
/// At the byte limit, all segments are dropped and fetched again later.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    segments: BTreeMap<(NodeId, u64), (NodeId, Segment)>,
    bytes: usize,
}

impl Waiting {
    pub(super) fn add(&mut self, from: NodeId, segment: Segment) {
        let key = (segment.head().node, segment.head().seq);
        let len = segment.bytes().len();
        if self.segments.contains_key(&key) {
            return;
        }
        if self.bytes + len > BYTES_MAX {
            // Otherwise segments that never fit could fill the buffer forever.
            *self = Waiting::default();
        }
        self.bytes += len;
        self.segments.insert(key, (from, segment));
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Takes the segments that may fit now, at most one per log. Drops obsolete segments.
    pub(super) fn take_fitting(&mut self, directory: &Directory) -> Vec<(NodeId, Segment)> {
        let segments = std::mem::take(&mut self.segments);
        let mut fitting = Vec::new();
        for ((node, seq), waiting) in segments {
            let next = directory.next_wanted(node);
            if seq > next {
                self.segments.insert((node, seq), waiting);
                continue;
            }
            self.bytes -= waiting.1.bytes().len();
            if seq == next {
                fitting.push(waiting);
            }
        }
        fitting
    }
}

pub(super) const BYTES_MAX: usize = 4 << 20;
