//! Buffers the log segments that were read from the bucket, until the replica accepts them. If a segment's author is
//! offline or gone, the bucket may be its only source.

use std::collections::BTreeMap;

use attic_p2p::ids::NodeId;
use attic_p2p::segment::Segment;
use bytes::Bytes;

use crate::cluster::log_writer::LogWriter;
use crate::directory::view::DirectoryView;

/// The encoded segments, by author and sequence number. The bucket's garbage collector and indexer each have one set.
///
/// **Memory**: the set takes as much memory as its segments will take on disk.
#[derive(Default)]
pub(super) struct MissingSegments(BTreeMap<(NodeId, u64), Bytes>);

impl MissingSegments {
    /// Keeps the segment if it is missing from the logs. A revoked member's segment is kept too, so the caller must
    /// know that a keeper has journaled it.
    pub(super) fn add(&mut self, view: &DirectoryView, segment: &Segment) {
        let head = segment.head();
        if view.would_accept(head.node, head.seq) {
            let key = (head.node, head.seq);
            self.0.insert(key, segment.bytes().clone());
        }
    }

    /// Drops the segments that the logs have by now, and returns how many are left.
    pub(super) fn drop_arrived(&mut self, view: &DirectoryView) -> usize {
        self.0
            .retain(|(node, seq), _| view.would_accept(*node, *seq));
        self.0.len()
    }

    /// Passes the segments to the replica, which verifies them. Those that do not fit its logs yet stay in the set.
    pub(super) async fn apply(&mut self, view: &DirectoryView, log: &LogWriter) {
        let mut before = usize::MAX;
        loop {
            let left = self.drop_arrived(view);
            // A segment may depend on another log, so the loop repeats for as long as it makes progress.
            if left == 0 || left == before {
                return;
            }
            before = left;
            let segments: Vec<Bytes> = self.0.values().cloned().collect();
            for batch in segments.chunks(APPLIED_AT_ONCE) {
                log.apply_segments(batch.to_vec()).await;
            }
        }
    }
}

/// The number of segments that the replica applies under one acquisition of its lock.
const APPLIED_AT_ONCE: usize = 256;
