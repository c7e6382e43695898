//! Fetches a NAR of a few kilobytes with a single request. The usual transfer takes four requests, and a *scheduler*
//! that distributes the chunks over the sources. A source's *tier* is its network distance, where lower means nearer.
//!
//! The manifest (list of chunks) and then the *frames* (compressed chunks) arrive on that request, from one *holder* of
//! the NAR. Many such requests travel in one batch. If the holder refuses or is late, the usual transfer takes over.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::fetch::{FetchEvent, RequestId, STALLED_AFTER, SourceTier};
use attic_p2p::ids::NodeId;
use attic_p2p::placement::weight;
use tokio::time::timeout;

use crate::download::chunk_map::ChunkMap;
use crate::download::error::DownloadError;
use crate::exchange::BanCause;
use crate::exchange::link::{CallId, DataRequest, PendingCall, ReplyData};
use crate::source::chunks::arrival::{UncheckedFrame, verify_frames};
use crate::source::chunks::crowd::SMALL_LEN;
use crate::source::chunks::manifest_requests::ManifestRequests;
use crate::source::chunks::transfer::RunningChunkTransfer;

impl RunningChunkTransfer {
    /// Requests the manifest and the chunks at once from the nearest holder, which must be on the local network.
    /// Returns `None` if the usual transfer is better. From a compressed size of `SMALL_LEN.start`, it pays to ask the
    /// nodes nearby that fetch the NAR too. On a slow link, it pays to fetch only *deltas* against a similar NAR.
    pub(super) fn request_small_nar(&self, requests: &mut ManifestRequests) -> Option<CallId> {
        let (_, file_size) = self.nar.file;
        if file_size >= SMALL_LEN.start || self.nar.nar_size > NAR_LEN_MAX {
            return None;
        }
        let exchange = &self.context.exchange;
        let holders = self.context.holders.holders_of(&self.nar);
        // Only the scheduler can switch away from a slow holder, so with several peers this takes NARs up to 4 KiB.
        // The tiers from `Origin` on are the S3 bucket and paused members, which do not count.
        let is_peer = |(_, tier): &&(NodeId, SourceTier)| *tier < SourceTier::Origin;
        let peers = holders.iter().filter(is_peer);
        if peers.count() > 1 && !self.download.is_tiny() {
            return None;
        }
        // Among equally near holders, a hash (`weight`) picks one. It differs by node, which spreads the load.
        let (node, tier) = holders
            .into_iter()
            .min_by_key(|(node, tier)| (*tier, weight(exchange.me().as_bytes(), node)))?;
        if !tier.is_local() || exchange.speed(&node)?.time_for(file_size) > TRANSFER_TIME_MAX {
            return None;
        }
        let request = DataRequest::SmallNar(self.nar.object());
        let call = exchange.send(node, request, &self.listener)?;
        let id = call.id;
        requests.add(node, call);
        Some(id)
    }

    /// Passes the frames that follow the manifest to the download. Returns whether all arrived and were valid. Frames
    /// from `delegates`, the members that read the bucket for this node, count as the bucket's.
    pub(super) async fn receive_small_nar(
        &mut self,
        node: NodeId,
        call: PendingCall,
        map: &Arc<ChunkMap>,
    ) -> Result<bool, DownloadError> {
        let Ok(Some(frames)) = timeout(WAIT_MAX, self.receive_frames(node, call, map)).await else {
            return Ok(false);
        };
        let download = Arc::clone(&self.download);
        let delegates = self.delegates.clone();
        // The frames are not deltas, so they need no base (`None`).
        let events = verify_frames(download, Arc::clone(map), None, delegates, frames).await?;
        if events.contains(&FetchEvent::BadChunk { node }) {
            let why = "sent bytes that do not match the request";
            self.context.exchange.ban(node, BanCause::WrongBytes, why);
            return Ok(false);
        }
        self.context.totals.lock().arrived += map.layout.total_bytes();
        self.download.set_available();
        Ok(true)
    }

    /// Collects the frames in order. Replies to other requests are handled as usual, but without a scheduler.
    async fn receive_frames(
        &mut self,
        node: NodeId,
        call: PendingCall,
        map: &ChunkMap,
    ) -> Option<Vec<UncheckedFrame>> {
        let link = self.context.exchange.links().link_to(node);
        let mut frames = Vec::new();
        while frames.len() < map.layout.chunk_count() as usize {
            let response = link.wait(STALLED_AFTER, self.inbox.recv()).await.ok()??;
            if response.call != call.id {
                self.on_reply(response, None);
            } else if let ReplyData::Chunk { chunk, bytes } = response.body
                && chunk as usize == frames.len()
            {
                // No scheduler has made this request, so any id will do.
                let request = RequestId::from_number(0);
                frames.push(UncheckedFrame {
                    node,
                    request,
                    chunk,
                    frame: bytes,
                });
            } else {
                return None;
            }
        }
        Some(frames)
    }
}

/// Bounds the number of chunks, however well they compress.
const NAR_LEN_MAX: u64 = 512 << 10;
/// Up to this transfer time, a delta saves less than its requests take. The usual test for a slow link does not work
/// here, because many small NARs keep both nodes so busy that any link looks slow.
const TRANSFER_TIME_MAX: Duration = Duration::from_millis(20);
/// The chunks soon follow the manifest, unless the holder withholds them.
const WAIT_MAX: Duration = Duration::from_secs(20);
