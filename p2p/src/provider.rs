//! Serves NARs to other members: the responder's side of the bulk stream protocol.
//!
//! A [`ProviderScheduler`] does no I/O: it turns events into actions, and buffers only the manifests being sent. A
//! request is admitted, looked up by the caller, queued for its peer, and read chunk by chunk.
//!
//! - At most [`SLOTS_MAX`] peers are served at a time. Others get a retry delay instead of being queued. A peer yields
//!   its slot after [`TURN_LEN`] or [`TURN_TIME`] if others are waiting.
//! - Peers are served round-robin, with similar byte counts. Client fetches take priority over replication.
//! - An authorised peer that watches an object gets the list of its other watchers, so that they can exchange chunks.
//! - Data read but not yet sent to a peer is bounded by [`UNSENT_MAX`], and by a second allowance for reads from a
//!   bucket. Data in transit is bounded by the peer's credit.
//!
//! Times are durations since any fixed moment.

mod event;
mod requester; // Queues one peer's responses, and applies its flow control.
mod watches; // Tells subscribed peers which sections this node has.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use crate::fetch::WAIT_MAX;
use crate::ids::NodeId;
use crate::provider::requester::{PendingResponse, ResponsePart, ServedPeer};
use crate::wire::{
    ChunkRange, ChunkedNarId, DeltaBaseOffer, Frame, HeldSections, RequestErrorCode, RequestNumber,
    RequestPriority,
};

pub use event::{
    DeltaOffer, LocalCopy, ProviderAction, ProviderEvent, ProviderStats, ProviderTaskId,
};
pub use requester::UNSENT_MAX;

/// The most peers served at a time.
///
/// It is close to the sources per download ([`crate::fetch::ACTIVE_SOURCES_MAX`]), so that a refused peer finds an idle
/// source. More slots concentrate load on the first holders: when 32 simulated nodes fetch one NAR at once, the median
/// time is 1.6 times the ideal with 16 slots, 1.3 with 8 and 1.2 with 6.
pub const SLOTS_MAX: usize = 6;
/// Slots available for replication. The rest are reserved for clients.
pub const BACKGROUND_SLOTS_MAX: usize = 3;
/// The most open requests of one peer; more are refused as busy.
pub const REQUESTS_MAX: usize = 64 + crate::wire::OBJECTS_MAX;
/// The most objects that one peer may watch; more get the reply "not found".
pub const WATCHES_MAX: usize = 256;
/// The bytes after which a peer gives up its slot, if others are waiting.
pub const TURN_LEN: u64 = 64 << 20;
/// The time after which a slow peer does the same.
pub const TURN_TIME: Duration = Duration::from_secs(10);
/// The largest NAR, in compressed bytes, that is sent for a [`Frame::GetMany`], a request for several whole NARs.
pub const SMALL_LEN_MAX: u64 = 4 << 20;
/// The delay after which a refused peer should try again.
pub const RETRY: Duration = Duration::from_millis(100);

/// Serves all peers of a node.
#[derive(Debug, Default)]
pub struct ProviderScheduler {
    requesters: BTreeMap<NodeId, ServedPeer>,
    /// The round-robin queue, with each peer that has requests once. It is unrelated to a peer's turn in a slot.
    turns: VecDeque<NodeId>,
    lookups: BTreeMap<ProviderTaskId, PendingLookup>,
    reads: BTreeMap<ProviderTaskId, PendingRead>,
    watchers: BTreeMap<ChunkedNarId, BTreeSet<(NodeId, RequestNumber)>>,
    /// The last intent of each of this node's downloads and when it expires, for peers that subscribe later.
    intents: BTreeMap<ChunkedNarId, (Vec<u32>, Duration)>,
    next_task: u64,
    /// When a peer was last refused a slot.
    refused_at: Option<Duration>,
    stats: ProviderStats,
    /// The actions that the current call will return.
    actions: Vec<ProviderAction>,
}

#[derive(Debug)]
struct PendingLookup {
    peer: NodeId,
    req: RequestNumber,
    object: ChunkedNarId,
    content: RequestedContent,
}

impl PendingLookup {
    fn new(
        peer: NodeId,
        req: RequestNumber,
        object: ChunkedNarId,
        content: RequestedContent,
    ) -> Self {
        Self {
            peer,
            req,
            object,
            content,
        }
    }
}

#[derive(Debug)]
enum RequestedContent {
    /// The sections that this node has, for a watch.
    Have,
    Manifest,
    CompleteNar,
    Chunks {
        ranges: Vec<ChunkRange>,
        priority: RequestPriority,
        expires_at: Duration,
        base: Option<Box<DeltaBaseOffer>>,
    },
}

enum ReadResult {
    Frame(Bytes),
    Delta(Bytes),
    Missing,
}

#[derive(Debug)]
struct PendingRead {
    peer: NodeId,
    req: RequestNumber,
    chunk: u32,
    len: u64,
    is_remote: bool,
}

impl ProviderScheduler {
    /// Handles an event and returns the actions to run, in order.
    pub fn handle(&mut self, now: Duration, event: ProviderEvent) -> Vec<ProviderAction> {
        match event {
            ProviderEvent::Frame { peer, frame } => self.on_frame(now, peer, frame),
            ProviderEvent::PeerGone { peer } => self.on_peer_gone(peer),
            ProviderEvent::Found { task, copy } => self.on_found(now, task, copy),
            ProviderEvent::Absent { task } => self.on_absent(task),
            ProviderEvent::Forbidden { task } => self.on_forbidden(task),
            ProviderEvent::FetchStarted { object } => self.on_fetch_started(&object),
            ProviderEvent::Read { task, bytes } => {
                self.on_read(task, bytes.map_or(ReadResult::Missing, ReadResult::Frame));
            }
            ProviderEvent::Delta { task, bytes } => self.on_read(task, ReadResult::Delta(bytes)),
            ProviderEvent::Sent { peer, bytes } => {
                if let Some(requester) = self.requesters.get_mut(&peer) {
                    requester.unsent = requester.unsent.saturating_sub(bytes);
                }
            }
            ProviderEvent::SectionsGained { object, sections } => self.on_gain(object, &sections),
            ProviderEvent::Intent { object, sections } => self.on_intent(now, object, sections),
            ProviderEvent::Tick => self.expire(now),
        }
        self.serve(now);
        std::mem::take(&mut self.actions)
    }

    pub fn stats(&self) -> ProviderStats {
        ProviderStats {
            slots: self.used_slots(),
            requests: self.requesters.values().map(ServedPeer::requests).sum(),
            ..self.stats
        }
    }

    /// Whether a request for the object is queued. The caller must be able to read it until then.
    pub fn is_sending(&self, object: &ChunkedNarId) -> bool {
        let peers = self.requesters.values();
        let mut responses = peers.flat_map(|requester| &requester.responses);
        responses.any(|response| response.object == *object)
    }

    fn on_frame(&mut self, now: Duration, peer: NodeId, frame: Frame) {
        match frame {
            Frame::HaveQuery { req, object } => self.watch(peer, req, object),
            Frame::ManifestQuery { req, object } => {
                let lookup = PendingLookup::new(peer, req, object, RequestedContent::Manifest);
                self.admit(now, lookup);
            }
            Frame::Get {
                req,
                object,
                ranges,
                priority,
                deadline,
                base,
            } => {
                let content = RequestedContent::Chunks {
                    ranges,
                    priority,
                    expires_at: now + deadline,
                    base,
                };
                self.admit(now, PendingLookup::new(peer, req, object, content));
            }
            Frame::GetMany { req, objects } => {
                for (index, object) in (0..).zip(objects) {
                    let req = req.wrapping_add(index);
                    let lookup =
                        PendingLookup::new(peer, req, object, RequestedContent::CompleteNar);
                    self.admit(now, lookup);
                }
            }
            Frame::Cancel { req } => self.cancel(peer, req),
            Frame::Credit { bytes } => self.requester(peer).add_credit(bytes),
            // Greetings and responses need no action.
            _ => {}
        }
    }

    fn requester(&mut self, peer: NodeId) -> &mut ServedPeer {
        self.requesters.entry(peer).or_default()
    }

    fn send(&mut self, peer: NodeId, frame: Frame) {
        self.actions.push(ProviderAction::Send { peer, frame });
    }

    /// Absent and forbidden objects get this same response, so that a peer cannot probe for private NARs.
    fn send_not_found(&mut self, peer: NodeId, req: RequestNumber) {
        self.send(peer, Frame::NotFound { req, chunk: None });
    }

    /// The number of peers with open requests.
    fn used_slots(&self) -> usize {
        let peers = self.requesters.values();
        peers.filter(|peer| peer.requests() > 0).count()
    }

    /// Starts the lookup for a request, or refuses it as busy.
    fn admit(&mut self, now: Duration, lookup: PendingLookup) {
        let PendingLookup { peer, req, .. } = lookup;
        let background = match &lookup.content {
            RequestedContent::Chunks { priority, .. } => *priority == RequestPriority::Background,
            _ => false,
        };
        if !self.try_take_slot(now, peer, background) {
            self.stats.refused += 1;
            return self.send(peer, Frame::Busy { req, retry: RETRY });
        }
        self.requester(peer).pending_lookups += 1;
        self.look_up(lookup);
    }

    /// Whether to accept one more request from a peer. A peer with open requests has a slot; an idle one begins a turn.
    fn try_take_slot(&mut self, now: Duration, peer: NodeId, background: bool) -> bool {
        let slots = self.used_slots();
        let contested = self.refused_at.is_some_and(|at| now < at + CONTESTED_FOR);
        let requester = self.requester(peer);
        if requester.requests() > 0 {
            let turn_over = contested
                && (requester.sent_in_turn >= TURN_LEN || now >= requester.turn_began + TURN_TIME);
            return !turn_over && requester.requests() < REQUESTS_MAX;
        }
        requester.sent_in_turn = 0;
        requester.turn_began = now;
        if background {
            return slots < BACKGROUND_SLOTS_MAX;
        }
        if slots >= SLOTS_MAX {
            self.refused_at = Some(now);
        }
        slots < SLOTS_MAX
    }

    fn look_up(&mut self, lookup: PendingLookup) {
        let task = self.new_task();
        let PendingLookup { peer, object, .. } = lookup;
        self.lookups.insert(task, lookup);
        self.actions
            .push(ProviderAction::LookUp { task, peer, object });
    }

    fn new_task(&mut self) -> ProviderTaskId {
        self.next_task += 1;
        ProviderTaskId(self.next_task)
    }

    fn cancel(&mut self, peer: NodeId, req: RequestNumber) {
        let Some(requester) = self.requesters.get_mut(&peer) else {
            return;
        };
        requester.responses.retain(|response| response.req != req);
        if let Some(watch) = requester.watches.remove(&req) {
            self.unwatch(peer, req, &watch.object);
        }
        let cancelled = |lookup: &PendingLookup| lookup.peer == peer && lookup.req == req;
        let matching = self.lookups.iter().filter(|(_, lookup)| cancelled(lookup));
        for task in matching.map(|(task, _)| *task).collect::<Vec<_>>() {
            self.take_lookup(task);
        }
    }

    fn on_peer_gone(&mut self, peer: NodeId) {
        for (req, watch) in self.requesters.remove(&peer).unwrap_or_default().watches {
            self.unwatch(peer, req, &watch.object);
        }
        self.lookups.retain(|_, lookup| lookup.peer != peer);
        self.reads.retain(|_, read| read.peer != peer);
        self.turns.retain(|turn| *turn != peer);
    }

    fn on_absent(&mut self, task: ProviderTaskId) {
        let Some(lookup) = self.take_lookup(task) else {
            return;
        };
        let PendingLookup { peer, req, .. } = lookup;
        match lookup.content {
            // The watch stays, so the peer is told if this node begins to fetch the object.
            RequestedContent::Have => self.respond_to_watch(peer, req, HeldSections::Nothing),
            RequestedContent::Manifest
            | RequestedContent::CompleteNar
            | RequestedContent::Chunks { .. } => self.send_not_found(peer, req),
        }
    }

    /// Responds as if the object did not exist, and sends no later updates.
    fn on_forbidden(&mut self, task: ProviderTaskId) {
        let Some(lookup) = self.take_lookup(task) else {
            return;
        };
        let PendingLookup { peer, req, .. } = lookup;
        if let RequestedContent::Have = lookup.content {
            self.requester(peer).watches.remove(&req);
            self.unwatch(peer, req, &lookup.object);
        }
        self.send_not_found(peer, req);
    }

    fn take_lookup(&mut self, task: ProviderTaskId) -> Option<PendingLookup> {
        let lookup = self.lookups.remove(&task)?;
        // Only lookups that lead to a transfer count as requests.
        if !matches!(lookup.content, RequestedContent::Have) {
            self.requester(lookup.peer).pending_lookups -= 1;
        }
        Some(lookup)
    }

    fn on_found(&mut self, now: Duration, task: ProviderTaskId, copy: LocalCopy) {
        let Some(lookup) = self.take_lookup(task) else {
            return;
        };
        let PendingLookup { peer, req, .. } = lookup;
        let count = copy.layout.chunk_count();
        let in_bounds = |range: &ChunkRange| {
            let end = range.first.checked_add(range.count);
            end.is_some_and(|end| end <= count)
        };
        let mut response = PendingResponse {
            req,
            object: lookup.object,
            layout: copy.layout,
            is_remote: copy.is_remote,
            priority: RequestPriority::Client,
            expires_at: now + WAIT_MAX,
            manifest: Bytes::new(),
            manifest_sent: 0,
            ranges: VecDeque::new(),
            base: None,
            reading: 0,
        };
        match lookup.content {
            RequestedContent::Have => return self.respond_to_watch(peer, req, copy.have),
            RequestedContent::Manifest => response.manifest = copy.manifest,
            RequestedContent::CompleteNar if response.layout.total_bytes() <= SMALL_LEN_MAX => {
                response.manifest = copy.manifest;
                response.ranges.push_back(ChunkRange { first: 0, count });
            }
            RequestedContent::Chunks {
                ranges,
                priority,
                expires_at,
                base,
            } if ranges.iter().all(in_bounds) => {
                response.ranges = ranges.into();
                response.priority = priority;
                response.expires_at = expires_at;
                response.base = base.map(|base| (base.name, base.regions.into()));
            }
            // The NAR is too large to be sent in one go, or a range lies beyond its end.
            RequestedContent::CompleteNar | RequestedContent::Chunks { .. } => {
                let code = RequestErrorCode::Malformed;
                return self.send(peer, Frame::Error { req, code });
            }
        }
        self.requester(peer).enqueue(response);
        if !self.turns.contains(&peer) {
            self.turns.push_back(peer);
        }
    }

    /// Sends a chunk that has been read. If its request has ended meanwhile, this only gives back the credit for it.
    fn on_read(&mut self, id: ProviderTaskId, outcome: ReadResult) {
        let Some(read) = self.reads.remove(&id) else {
            return;
        };
        let (peer, req, chunk) = (read.peer, read.req, read.chunk);
        let requester = self.requester(peer);
        if read.is_remote {
            requester.on_remote_read_done(read.len);
        }
        let Some(last) = requester.on_read_done(req) else {
            return requester.refund(read.len);
        };
        let len = match &outcome {
            ReadResult::Frame(bytes) | ReadResult::Delta(bytes) => bytes.len() as u64,
            ReadResult::Missing => 0,
        };
        let frame = match outcome {
            ReadResult::Frame(bytes) => Frame::Data {
                req,
                chunk,
                last,
                bytes,
            },
            ReadResult::Delta(bytes) => Frame::Delta {
                req,
                chunk,
                last,
                bytes,
            },
            ReadResult::Missing => Frame::NotFound {
                req,
                chunk: Some(chunk),
            },
        };
        // Credit was taken for `read.len`, but the peer returns only the `len` that arrives, which is less for a delta.
        requester.refund(read.len.saturating_sub(len));
        requester.unsent += len.saturating_sub(read.len);
        requester.sent_in_turn += len;
        self.stats.sent += len;
        self.send(peer, frame);
    }

    fn expire(&mut self, now: Duration) {
        self.intents.retain(|_, (_, lapses_at)| now < *lapses_at);
        for (peer, requester) in &mut self.requesters {
            let is_expired = |open: &&PendingResponse| open.expires_at <= now;
            for response in requester.responses.iter().filter(is_expired) {
                let req = response.req;
                let code = RequestErrorCode::Expired;
                let frame = Frame::Error { req, code };
                self.actions
                    .push(ProviderAction::Send { peer: *peer, frame });
            }
            requester.responses.retain(|open| open.expires_at > now);
        }
        let has_work = |peer: &NodeId| self.requesters.get(peer).is_some_and(ServedPeer::has_work);
        self.turns.retain(has_work);
    }

    /// Serves peers in turn until all are blocked.
    fn serve(&mut self, now: Duration) {
        for priority in [RequestPriority::Client, RequestPriority::Background] {
            let mut blocked = 0;
            while blocked < self.turns.len()
                && let Some(peer) = self.turns.pop_front()
            {
                if self.serve_one(now, peer, priority) {
                    blocked = 0;
                } else {
                    blocked += 1;
                }
                if self.requesters.get(&peer).is_some_and(ServedPeer::has_work) {
                    self.turns.push_back(peer);
                }
            }
        }
    }

    /// Serves about [`QUANTUM`] bytes to one peer. Returns whether anything was served.
    fn serve_one(&mut self, now: Duration, peer: NodeId, priority: RequestPriority) -> bool {
        let mut served_bytes = 0;
        while served_bytes < QUANTUM
            && let Some(requester) = self.requesters.get_mut(&peer)
            && let Some((part, len)) = requester.next_part(now, priority)
        {
            served_bytes += len;
            match part {
                ResponsePart::Manifest(frame) => self.send(peer, frame),
                ResponsePart::Chunk {
                    req,
                    object,
                    chunk,
                    base,
                    is_remote,
                } => {
                    let task = self.new_task();
                    let read = PendingRead {
                        peer,
                        req,
                        chunk,
                        len,
                        is_remote,
                    };
                    self.reads.insert(task, read);
                    let offer = base.map(|(base, region)| DeltaOffer { peer, base, region });
                    self.actions.push(ProviderAction::Read {
                        task,
                        object,
                        chunk,
                        offer,
                    });
                }
            }
        }
        served_bytes > 0
    }
}

/// Bytes for one peer before the next is served.
const QUANTUM: u64 = 128 << 10;
/// For this long after a refusal, other peers count as waiting for a slot.
const CONTESTED_FOR: Duration = Duration::from_secs(1);
