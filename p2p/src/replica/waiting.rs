//! Buffers segments that arrived too early: before their predecessors, or before a part of another log that they depend
//! on.

use std::collections::BTreeMap;

use crate::directory::Directory;
use crate::ids::NodeId;
use crate::segment::Segment;

/// Verified segments that cannot be applied yet. At the byte limit, all are dropped and fetched again later.
#[derive(Debug, Default)]
pub(super) struct WaitingSegments {
    segments: BTreeMap<(NodeId, u64), Segment>,
    pub(super) bytes: usize,
}

impl WaitingSegments {
    pub(super) fn add(&mut self, segment: Segment) {
        let key = (segment.head().node, segment.head().seq);
        let len = segment.bytes().len();
        if self.segments.contains_key(&key) {
            return;
        }
        if self.bytes + len > BYTES_MAX {
            // Otherwise segments that never fit could fill the buffer forever.
            *self = Self::default();
        }
        self.bytes += len;
        self.segments.insert(key, segment);
    }

    pub(super) fn get(&self, node: NodeId, seq: u64) -> Option<&Segment> {
        self.segments.get(&(node, seq))
    }

    /// The lowest number, from `seq` on, of a waiting segment of this log.
    pub(super) fn first_seq_from(&self, node: NodeId, seq: u64) -> Option<u64> {
        let ((_, first), _) = self.segments.range((node, seq)..=(node, u64::MAX)).next()?;
        Some(*first)
    }

    /// Takes each log's next segment, if it is here. Drops the older ones, and all segments of a forgotten job.
    pub(super) fn take_next_segments(&mut self, directory: &Directory) -> Vec<Segment> {
        let mut next_segments = Vec::new();
        self.segments.retain(|&(node, seq), segment| {
            let next = if directory.is_forgotten(node) {
                u64::MAX
            } else {
                directory.next_missing_seq(node)
            };
            if seq <= next {
                self.bytes -= segment.bytes().len();
                if seq == next {
                    next_segments.push(segment.clone());
                }
            }
            seq > next
        });
        next_segments
    }
}

pub(super) const BYTES_MAX: usize = 4 << 20;
