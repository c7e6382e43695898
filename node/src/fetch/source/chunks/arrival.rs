//! Checks the frames and deltas that peers and the bucket send against the NAR's manifest.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use attic_p2p::fetch::{FetchEvent, RequestId};
use attic_p2p::ids::NodeId;
use attic_store::ChunkId;
use attic_store::manifest::ManifestEntry;

use crate::cluster::exchange::bucket::BUCKET;
use crate::cluster::exchange::request_stream::{ReceivedFrame, matches_entry};
use crate::fetch::download::active::Download;
use crate::fetch::download::block::{ReceivedBlock, decode_frame};
use crate::fetch::download::chunk_map::ChunkMap;
use crate::fetch::download::error::DownloadError;
use crate::fetch::source::chunks::base::ChunkDeltaBase;
use crate::metrics::Origin;
use crate::sys::task::blocking;

/// A received frame with its sender (the pseudo id `BUCKET` for S3), its request, and the chunk's index in the NAR.
pub(super) struct UncheckedFrame {
    pub(super) node: NodeId,
    pub(super) request: RequestId,
    pub(super) chunk: u32,
    pub(super) frame: ReceivedFrame,
}

/// Passes the valid frames to the download, and returns the scheduler's events for all frames. Frames from `delegates`
/// count as the bucket's. A tiny NAR is not worth another thread.
pub(super) async fn verify_frames(
    download: Arc<Download>,
    map: Arc<ChunkMap>,
    base: Option<Arc<ChunkDeltaBase>>,
    delegates: BTreeSet<NodeId>,
    arrivals: Vec<UncheckedFrame>,
) -> Result<Vec<FetchEvent>, DownloadError> {
    let is_tiny = download.is_tiny();
    let check =
        move || verify_frames_blocking(&download, &map, base.as_deref(), &delegates, arrivals);
    if is_tiny {
        check()
    } else {
        blocking(check).await
    }
}

fn verify_frames_blocking(
    download: &Download,
    map: &ChunkMap,
    base: Option<&ChunkDeltaBase>,
    delegates: &BTreeSet<NodeId>,
    arrivals: Vec<UncheckedFrame>,
) -> Result<Vec<FetchEvent>, DownloadError> {
    let mut blocks = Vec::new();
    let mut events = Vec::new();
    for UncheckedFrame {
        node,
        request,
        chunk,
        frame,
    } in arrivals
    {
        let len = frame.bytes.len() as u64;
        download.wire_bytes.fetch_add(len, Ordering::Relaxed);
        let entry = map.entry(chunk);
        let origin = if node == BUCKET || delegates.contains(&node) {
            Origin::S3
        } else {
            Origin::Peer
        };
        let block = if frame.is_delta {
            let Some(decoded) = base.and_then(|base| base.decode(chunk, entry, &frame.bytes))
            else {
                // The local base may be at fault, so `Busy` repeats the request without a penalty for the peer.
                let retry = Duration::ZERO;
                events.push(FetchEvent::Busy {
                    node,
                    request,
                    retry,
                });
                continue;
            };
            download.make_block(ReceivedBlock {
                origin,
                plain: decoded.plain,
                frame: Some(&decoded.frame),
            })?
        } else {
            let Some(plain) = decode_if_valid(&frame.bytes, entry) else {
                events.push(FetchEvent::BadChunk { node });
                continue;
            };
            download.make_block(ReceivedBlock {
                origin,
                plain,
                frame: Some(&frame.bytes),
            })?
        };
        events.push(FetchEvent::ChunkArrived {
            node,
            request,
            chunk,
            delta_len: frame.is_delta.then_some(frame.bytes.len() as u32),
        });
        // A chunk that occurs several times in the NAR is fetched once, and fills all its positions.
        for position in map.positions(chunk) {
            blocks.push((position, block.clone()));
            if position != chunk {
                events.push(FetchEvent::ChunkStored { chunk: position });
            }
        }
    }
    download.put_chunks(map, blocks);
    Ok(events)
}

/// Returns the decompressed chunk if both the frame and the chunk match the manifest entry.
fn decode_if_valid(frame: &[u8], entry: &ManifestEntry) -> Option<Vec<u8>> {
    if !matches_entry(frame, entry) {
        return None;
    }
    let plain = decode_frame(frame, entry.raw_len).ok()?;
    (ChunkId::of(&plain) == entry.id).then_some(plain)
}
