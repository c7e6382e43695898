//! Measures how much space a path of a push would take on the node, which stores NARs as compressed, deduplicated
//! chunks. A path may thus fit below the node's size cap even though its uncompressed NAR does not.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use attic_node_core::nix_store::dump::dump;
use attic_store::chunker::Chunker;
use attic_store::frame::FrameEncoder;
use attic_store::hash::ChunkId;

use super::plan::{PlannedPushPath, SendDecision};
use crate::nix::LocalPath;

/// Changes `OverSizeCap` to `Send` for paths that fit once compressed. Blocks while reading them.
pub(super) fn recheck_compressed_size(paths: &mut [PlannedPushPath]) {
    for planned in paths {
        if let SendDecision::OverSizeCap { capacity, .. } = planned.decision
            && fits_compressed(&planned.path, capacity)
        {
            planned.decision = SendDecision::Send { unproven: None };
        }
    }
}

/// Chunks and compresses the path's NAR as the node would, and stops once it exceeds `capacity` bytes.
fn fits_compressed(path: &LocalPath, capacity: u64) -> bool {
    let mut len = 0;
    let mut known = BTreeSet::new();
    let mut encoder = FrameEncoder::new();
    let mut chunker = Chunker::default();
    let mut add = |chunk: &[u8]| {
        if len <= capacity && known.insert(ChunkId::of(chunk)) {
            let frame = encoder.encode(chunk);
            len += frame.map_or(chunk.len(), |frame| frame.len()) as u64 + RECORD_LEN;
        }
        len
    };
    let read = dump(&path.location, Some(path.info.nar_size), |bytes| {
        let mut len = 0;
        chunker.push(bytes, &mut |chunk| len = add(chunk));
        if len > capacity {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    });
    chunker.finish(&mut |chunk| _ = add(chunk));
    read.is_ok() && len <= capacity
}

/// The approximate bytes that the node needs to store and index a chunk, besides its compressed data.
const RECORD_LEN: u64 = 128;
