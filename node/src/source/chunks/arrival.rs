//! Checks the frames that peers and the bucket send.

use attic_p2p::fetch::{Event, RequestId};
use attic_p2p::ids::NodeId;
use attic_store::ChunkId;
use attic_store::manifest::ManifestEntry;

use crate::bucket::chunks::BUCKET;
use crate::download::active::Download;
use crate::download::block::{Received, decode_frame};
use crate::download::chunk_map::ChunkMap;
use crate::download::error::DownloadError;
use crate::exchange::link::{ReceivedFrame, matches_entry};
use crate::metrics::Origin;

/// A frame that is not checked yet.
pub(super) struct UncheckedFrame {
    pub(super) node: NodeId,
    pub(super) request: RequestId,
    pub(super) chunk: u32,
    pub(super) frame: ReceivedFrame,
}

/// Hands the right frames to the download, and returns the scheduler's events for all. Blocks.
pub(super) fn accept(
    download: &Download,
    map: &ChunkMap,
    arrivals: Vec<UncheckedFrame>,
) -> Result<Vec<Event>, DownloadError> {
    let (mut blocks, mut events) = (Vec::new(), Vec::new());
    for arrival in arrivals {
        let (node, request, chunk) = (arrival.node, arrival.request, arrival.chunk);
        let Some(received) = checked(&arrival, map.entry(chunk)) else {
            events.push(Event::Bad { node });
            continue;
        };
        events.push(Event::Arrived {
            node,
            request,
            chunk,
        });
        let block = download.buffer(received)?;
        for place in map.places(chunk) {
            blocks.push((place, block.clone()));
            events.extend((place != chunk).then_some(Event::Present { chunk: place }));
        }
    }
    download.put_chunks(map, blocks);
    Ok(events)
}

/// A frame is right if it is the very frame that the manifest names, and holds the chunk it names.
fn checked<'a>(arrival: &'a UncheckedFrame, entry: &ManifestEntry) -> Option<Received<'a>> {
    let frame = Some(&arrival.frame.bytes[..]).filter(|frame| matches_entry(frame, entry))?;
    let plain = decode_frame(frame, entry.raw_len).ok()?;
    let is_bucket = arrival.node == BUCKET;
    (ChunkId::of(&plain) == entry.id).then_some(Received {
        origin: if is_bucket { Origin::S3 } else { Origin::Peer },
        frame: Some(frame),
        plain,
    })
}
