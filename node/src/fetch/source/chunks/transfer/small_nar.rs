//! Fetches a NAR of up to 4 MiB with a single request, where the usual transfer takes four requests and a scheduler.
//!
//! The manifest and then the frames arrive on that request, from one holder. Many such requests travel in one batch. If
//! the holder refuses or is late, the usual transfer takes over.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::fetch::{FetchEvent, RequestId, STALLED_AFTER, SourceTier};
use attic_p2p::ids::NodeId;
use attic_p2p::peer_stats::DownloadUrgency;
use attic_p2p::placement::weight;
use attic_p2p::provider::SMALL_LEN_MAX;
use tokio::time::{Instant, timeout_at};

use crate::cluster::exchange::BanCause;
use crate::cluster::exchange::request_stream::{CallId, DataRequest, PendingCall, ReplyData};
use crate::fetch::download::chunk_map::ChunkMap;
use crate::fetch::download::error::DownloadError;
use crate::fetch::source::chunks::arrival::{UncheckedFrame, verify_frames};
use crate::fetch::source::chunks::crowd::SMALL_LEN;
use crate::fetch::source::chunks::manifest_requests::ManifestRequests;
use crate::fetch::source::chunks::transfer::RunningChunkTransfer;

impl RunningChunkTransfer {
    /// Requests the manifest and the chunks at once from a nearest holder. Returns `None` if the scheduler is better.
    pub(super) fn request_small_nar(&self, requests: &mut ManifestRequests) -> Option<CallId> {
        if self.nar.nar_size > SMALL_LEN_MAX {
            return None;
        }
        // A hash (`weight`) spreads the NARs over equally near holders, so that their bandwidth adds up.
        let holders = self.member_holders();
        let &(node, tier) = holders
            .iter()
            .min_by_key(|(node, tier)| (*tier, weight(self.nar.nar.as_bytes(), node)))?;
        if !tier.is_local() || !self.is_one_request_enough(node, tier, holders.len()) {
            return None;
        }
        let request = DataRequest::SmallNar(self.nar.object());
        let call = self.context.exchange.send(node, request, &self.listener)?;
        let id = call.id;
        requests.add(node, call);
        Some(id)
    }

    /// Returns the holders without the bucket (`Origin`) and without paused members, which rank after it.
    fn member_holders(&self) -> Vec<(NodeId, SourceTier)> {
        let mut holders = self.context.holders.holders_of(&self.nar);
        holders.retain(|(_, tier)| *tier < SourceTier::Origin);
        let crowded = &self.context.crowded_holders;
        crowded.adjust_tiers(&self.nar, &mut holders);
        holders
    }

    /// Returns whether the scheduler would gain nothing. It can reuse local chunks, request deltas, trade chunks with a
    /// crowd of neighbours, leave a slow holder, and let background copies yield to clients.
    fn is_one_request_enough(&self, node: NodeId, tier: SourceTier, holder_count: usize) -> bool {
        let Some(speed) = self.context.exchange.speed(&node) else {
            return false;
        };
        let is_copy = self.download.urgency() == DownloadUrgency::Copy;
        let is_fast = speed.is_delivering_fast(Instant::now().into_std());
        if is_fast && tier != SourceTier::Crowded && !is_copy {
            return true;
        }
        let (_, file_size) = self.nar.file;
        file_size < SMALL_LEN.start
            && speed.time_for(file_size) <= TRANSFER_TIME_MAX
            && (holder_count == 1 || self.download.is_tiny())
    }

    /// Passes the frames that follow the manifest to the download. Returns whether all arrived and were valid. Frames
    /// from `delegates` count as the bucket's.
    pub(super) async fn receive_small_nar(
        &mut self,
        node: NodeId,
        call: PendingCall,
        map: &Arc<ChunkMap>,
    ) -> Result<bool, DownloadError> {
        let began_at = Instant::now();
        let chunk_count = map.layout.chunk_count();
        let mut frames = Vec::new();
        for chunk in 0..chunk_count {
            // The link has become slow since it was measured, and another holder may be faster.
            if began_at.elapsed() > STALLED_AFTER && self.member_holders().len() > 1 {
                return Ok(false);
            }
            let arrival = self.receive_frame(node, call.id, chunk);
            let Ok(Some(frame)) = timeout_at(began_at + WAIT_MAX, arrival).await else {
                return Ok(false);
            };
            frames.push(frame);
            if frames.len() < FRAMES_PER_CHECK && chunk + 1 < chunk_count {
                continue;
            }
            let download = Arc::clone(&self.download);
            let delegates = self.delegates.clone();
            let batch = std::mem::take(&mut frames);
            // The frames are not deltas, so they need no base (`None`).
            let events = verify_frames(download, Arc::clone(map), None, delegates, batch).await?;
            if events.contains(&FetchEvent::BadChunk { node }) {
                let why = "sent bytes that do not match the request";
                self.context.exchange.ban(node, BanCause::WrongBytes, why);
                return Ok(false);
            }
        }
        self.context.totals.lock().arrived += map.layout.total_bytes();
        self.download.set_available();
        Ok(true)
    }

    /// Waits for the frame of the `expected` chunk. Replies to other requests are handled without a scheduler.
    async fn receive_frame(
        &mut self,
        node: NodeId,
        call: CallId,
        expected: u32,
    ) -> Option<UncheckedFrame> {
        let link = self.context.exchange.links().link_to(node);
        loop {
            let response = link.wait(STALLED_AFTER, self.inbox.recv()).await.ok()??;
            if response.call != call {
                self.on_reply(response, None);
                continue;
            }
            let ReplyData::Chunk { chunk, bytes } = response.body else {
                return None;
            };
            return (chunk == expected).then_some(UncheckedFrame {
                node,
                // No scheduler has made this request, so any id will do.
                request: RequestId(0),
                chunk,
                frame: bytes,
            });
        }
    }
}

/// Each check takes a hand-over to another thread, but until then the frames do not count as progress.
const FRAMES_PER_CHECK: usize = 8;
/// Up to this transfer time, a delta saves less than its requests take.
const TRANSFER_TIME_MAX: Duration = Duration::from_millis(20);
/// The chunks soon follow the manifest, unless the holder withholds them.
const WAIT_MAX: Duration = Duration::from_secs(20);
