//! Drives the [`FetchScheduler`] state machine, which assigns chunks to peers, and sends its requests. The transfer
//! that owns this scheduler finds the peers, and verifies the frames.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::fetch::{
    FetchAction, FetchError, FetchEvent, FetchOptions, FetchScheduler, RequestId,
};
use attic_p2p::peer_stats::DownloadUrgency;
use attic_p2p::wire::{ChunkedNarId, RequestPriority};

use crate::cluster::exchange::BanCause;
use crate::cluster::exchange::bucket::BUCKET;
use crate::cluster::exchange::request_stream::{
    CallId, DataRequest, PendingCall, ReplyData, ReplyEnvelope, ReplySender,
};
use crate::fetch::download::active::Download;
use crate::fetch::download::block::Block;
use crate::fetch::download::chunk_map::ChunkMap;
use crate::fetch::source::chunks::arrival::UncheckedFrame;
use crate::fetch::source::chunks::base::ChunkDeltaBase;
use crate::fetch::source::chunks::context::ChunkTransferContext;
use crate::sys::random::random;

/// Requests the chunks of one NAR. Its transfer passes it the peers' replies, and collects the results from its fields.
pub(super) struct ChunkScheduler {
    download: Arc<Download>,
    object: ChunkedNarId,
    pub(super) map: Arc<ChunkMap>,
    /// Peers on slow links send deltas against this base.
    pub(super) base: Option<Arc<ChunkDeltaBase>>,
    context: Arc<ChunkTransferContext>,
    reply_sender: ReplySender,
    pub(super) fetch: FetchScheduler,
    /// The open requests, each with the number of chunks that are still to come.
    requests: BTreeMap<RequestId, (PendingCall, u32)>,
    /// Maps the call id in a reply to its request. A cancelled request stays here, so that its late chunks are used.
    calls: BTreeMap<CallId, RequestId>,
    /// The frames that wait to be verified. The memory budget that all streams share bounds them.
    pub(super) arrivals: VecDeque<UncheckedFrame>,
    /// The newly completed sections, which the transfer has yet to announce to other peers.
    pub(super) gained: Vec<u32>,
    /// The sections that are being fetched from outside the local network. The transfer takes this list and sends it to
    /// the peers on the local network, so that they wait for this node and do not fetch the same sections.
    pub(super) intent: Option<Vec<u32>>,
    /// A pass-through's reader is past the chunks before this index, so they are marked as stored and not requested.
    skipped_until: u32,
    pub(super) outcome: Option<Result<(), FetchError>>,
}

impl ChunkScheduler {
    pub(super) fn new(
        download: Arc<Download>,
        object: ChunkedNarId,
        map: Arc<ChunkMap>,
        context: Arc<ChunkTransferContext>,
        reply_sender: ReplySender,
    ) -> Self {
        let options = FetchOptions {
            me: context.exchange.me(),
            nar: object.nar,
            layout: Arc::clone(&map.layout),
            // A pass-through holds its chunks in memory until the reader takes them. Stored chunks need no such limit.
            read_ahead: if download.is_pass_through() {
                PASS_THROUGH_AHEAD_MAX
            } else {
                u64::MAX
            },
            seed: u64::from_be_bytes(random()),
        };
        let fetch = FetchScheduler::new(context.exchange.with_peers(|now, _| now), options);
        Self {
            download,
            object,
            map,
            base: None,
            context,
            reply_sender,
            fetch,
            requests: BTreeMap::new(),
            calls: BTreeMap::new(),
            arrivals: VecDeque::new(),
            gained: Vec::new(),
            intent: None,
            skipped_until: 0,
            outcome: None,
        }
    }

    pub(super) fn missing_chunks(&self) -> Vec<u32> {
        (0..self.map.layout.chunk_count())
            .filter(|chunk| !self.fetch.has_chunk(*chunk))
            .collect()
    }

    /// Adds chunks that are already in the store to the download, so that they are not requested.
    pub(super) fn add_stored_chunks(&mut self, chunks: Vec<u32>) {
        let sections_before = self.fetch.stored().clone();
        self.fetch.mark_stored(chunks.iter().copied());
        let blocks = chunks
            .into_iter()
            .map(|chunk| (chunk, Block::stored(self.map.entry(chunk))));
        self.download.put_chunks(&self.map, blocks);
        let complete_sections = self.fetch.stored().iter();
        let gained = complete_sections.filter(|section| !sections_before.contains(*section));
        self.gained.extend(gained);

        if self.fetch.stored().is_full() {
            self.outcome = Some(Ok(()));
        }
    }

    pub(super) fn until_tick(&self) -> Duration {
        let now = self.context.exchange.with_peers(|now, _| now);
        let wake = self.fetch.next_wake().unwrap_or(now);
        wake.saturating_sub(now)
    }

    /// Tells the state machine how urgent the download is and which chunk is needed next. This may send requests.
    pub(super) fn follow_readers(&mut self) {
        let urgency = self.download.urgency();
        if urgency != self.fetch.urgency() {
            self.step(FetchEvent::Urgency(urgency));
        }
        let chunk = self.download.first_needed_chunk();
        if self.download.is_pass_through() && chunk > self.skipped_until {
            self.fetch.mark_stored(self.skipped_until..chunk);
            self.skipped_until = chunk;
        }
        self.step(FetchEvent::ReaderMoved { chunk });
    }

    /// Handles a reply to a chunk request, and ignores other replies.
    pub(super) fn on_reply(&mut self, ReplyEnvelope { node, call, body }: ReplyEnvelope) {
        let Some(&request) = self.calls.get(&call) else {
            return;
        };
        match body {
            ReplyData::Chunk { chunk, bytes } => {
                self.count_reply(request);
                self.arrivals.push_back(UncheckedFrame {
                    node,
                    request,
                    chunk,
                    frame: bytes,
                });
            }
            ReplyData::Busy(retry) => {
                self.end_request(request);
                self.step(FetchEvent::Busy {
                    node,
                    request,
                    retry,
                });
            }
            // The peer is missing one chunk or, with `None`, the entire NAR.
            ReplyData::NotFound(chunk) => {
                match chunk {
                    Some(_) => self.count_reply(request),
                    None => self.end_request(request),
                }
                self.step(FetchEvent::NotFound {
                    node,
                    request,
                    chunk,
                });
            }
            ReplyData::Error => {
                self.end_request(request);
                self.step(FetchEvent::Error { node, request });
            }
            // The peer has disconnected. That also ends the transfer's standing query for the peer's sections, upon
            // which the transfer passes `SourceGone` to the state machine.
            ReplyData::Gone => self.end_request(request),
            ReplyData::Have(_)
            | ReplyData::Gained(_)
            | ReplyData::Intent(_)
            | ReplyData::Downloaders(_)
            | ReplyData::Manifest { .. } => {}
        }
    }

    /// Passes the results of verifying `arrivals` to the state machine, and wakes a transfer that waits for a peer.
    pub(super) fn on_frames_checked(&mut self, events: Vec<FetchEvent>) {
        for event in events {
            self.step(event);
        }
        // The first chunk that a reader needs may have changed.
        self.follow_readers();
        self.context.capacity_freed.notify_one();
    }

    pub(super) fn is_idle(&self) -> bool {
        self.requests.is_empty()
    }

    /// Tries to send a request after another transfer has freed a peer's capacity. On success, wakes the next idle one.
    pub(super) fn on_capacity_freed(&mut self) {
        self.follow_readers();
        if !self.is_idle() {
            self.context.capacity_freed.notify_one();
        }
    }

    /// Counts the reply for one chunk of a request, and ends the request after its last chunk.
    fn count_reply(&mut self, request: RequestId) {
        match self.requests.get_mut(&request) {
            Some((_, left)) if *left > 1 => *left -= 1,
            _ => self.end_request(request),
        }
    }

    /// Forgets a request that gets no more replies.
    fn end_request(&mut self, request: RequestId) {
        if let Some((call, _)) = self.requests.remove(&request) {
            self.calls.remove(&call.id);
        }
    }

    pub(super) fn step(&mut self, event: FetchEvent) {
        // The exchange observes only the links of peers.
        if let Some(link) = self
            .context
            .bucket
            .as_ref()
            .and_then(|bucket| bucket.link())
        {
            let progress = link.progress();
            self.context
                .exchange
                .with_peers(|_, peers| peers.observe_link(BUCKET, progress));
        }
        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            if !matches!(event, FetchEvent::Tick | FetchEvent::ReaderMoved { .. }) {
                tracing::trace!(nar = %self.object.nar, ?event);
            }
            let exchange = &self.context.exchange;
            let actions = exchange.with_peers(|now, peers| self.fetch.handle(now, event, peers));
            for action in actions {
                tracing::trace!(nar = %self.object.nar, ?action);
                events.extend(self.perform(action));
            }
        }
    }

    /// Performs an action. Returns an immediate failure as an event.
    fn perform(&mut self, action: FetchAction) -> Option<FetchEvent> {
        match action {
            FetchAction::Request {
                node,
                request,
                ranges,
                deadline,
            } => {
                let left = ranges.iter().map(|range| range.count).sum();
                let is_slow = |_: &_| self.context.exchange.is_slow(&node);
                let base = self.base.as_ref().filter(is_slow);
                let chunks = DataRequest::Chunks {
                    object: self.object,
                    base: base.and_then(|base| base.regions_for(&node, &ranges)),
                    ranges,
                    priority: match self.fetch.urgency() {
                        DownloadUrgency::Copy => RequestPriority::Background,
                        _ => RequestPriority::Client,
                    },
                    deadline,
                };
                let Some(call) = self.context.send(node, chunks, &self.reply_sender) else {
                    return Some(FetchEvent::SourceGone { node });
                };
                self.calls.insert(call.id, request);
                self.requests.insert(request, (call, left));
            }
            FetchAction::Cancel { request, .. } => {
                self.requests.remove(&request);
                // The entry in `calls` stays for late chunks. If there are too many such entries, the oldest goes.
                let mut calls = self.calls.iter();
                if self.calls.len() > self.requests.len() + LATE_CALLS_MAX
                    && let Some((&oldest, _)) =
                        calls.find(|(_, id)| !self.requests.contains_key(id))
                {
                    self.calls.remove(&oldest);
                }
            }
            FetchAction::Ban { node, time } => {
                let why = "sent bytes that do not match the request";
                let exchange = &self.context.exchange;
                exchange.enforce_ban(node, time, BanCause::WrongBytes, why);
            }
            FetchAction::SectionComplete { section } => self.gained.push(section),
            FetchAction::Intent { sections } => self.intent = Some(sections),
            FetchAction::Done => self.outcome = Some(Ok(())),
            FetchAction::Failed(error) => self.outcome = Some(Err(error)),
        }
        None
    }
}

impl Drop for ChunkScheduler {
    /// Adds the bytes that arrived or were hedged to the node's totals, and releases the in-flight counts in the table
    /// of peers that all transfers share. Requests cancel themselves on drop.
    fn drop(&mut self) {
        let stats = self.fetch.stats();
        let mut totals = self.context.totals.lock();
        totals.arrived += stats.arrived;
        totals.hedged += stats.hedged;
        drop(totals);
        let exchange = &self.context.exchange;
        exchange.with_peers(|_, peers| self.fetch.stop(peers));
    }
}

/// Limits the cancelled requests whose late replies are still accepted.
const LATE_CALLS_MAX: usize = 1024;
/// A pass-through fetches this many compressed bytes ahead of its reader, plus up to one section.
const PASS_THROUGH_AHEAD_MAX: u64 = 2 << 20;
