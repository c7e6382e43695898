//! Log segments from the bucket's journals that this node's logs lack.

use std::collections::BTreeMap;

use attic_p2p::ids::NodeId;
use attic_p2p::segment::Segment;
use bytes::Bytes;

use crate::cluster::directory::view::DirectoryView;
use crate::cluster::replica::writer::LogWriter;

/// By author and sequence number. If the author is offline or gone, the bucket may be their only source.
///
/// **Memory**: as much as these segments will take on disk.
#[derive(Default)]
pub(super) struct MissingSegments(BTreeMap<(NodeId, u64), Bytes>);

impl MissingSegments {
    /// Keeps the segment if the logs lack it.
    pub(super) fn add(&mut self, view: &DirectoryView, segment: &Segment) {
        let head = segment.head();
        if view.lacks(head.node, head.seq) {
            self.0
                .insert((head.node, head.seq), segment.bytes().clone());
        }
    }

    /// Drops those that have arrived since, and returns how many are left.
    pub(super) fn recount(&mut self, view: &DirectoryView) -> usize {
        self.0.retain(|(node, seq), _| view.lacks(*node, *seq));
        self.0.len()
    }

    /// Passes them through the checks of the replica. Keeps any that do not fit yet.
    pub(super) async fn fold(&mut self, view: &DirectoryView, log: &LogWriter) {
        let mut before = usize::MAX;
        loop {
            let left = self.recount(view);
            // One log may have to wait for another.
            if left == 0 || left == before {
                return;
            }
            before = left;
            let segments: Vec<Bytes> = self.0.values().cloned().collect();
            for some in segments.chunks(FOLDED_AT_ONCE) {
                log.fold(some.to_vec()).await;
            }
        }
    }
}

/// Segments folded per acquisition of the directory lock.
const FOLDED_AT_ONCE: usize = 256;
