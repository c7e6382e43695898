//! A *request stream* carries this node's requests for the chunks of NARs to one peer. Each chunk travels as one zstd
//! frame, or as a delta.
//!
//! A stream numbers its requests and routes each reply to its caller. It never retries: when it ends, waiting callers
//! receive [`ReplyData::Gone`] and retry on another stream or peer.
//!
//! A peer cannot make a stream buffer more than was requested. Unsolicited replies, excess replies and bytes beyond the
//! peer's credit are [`ProtocolViolation`]s and end the stream. Credit is returned when a chunk's [`ReceivedFrame`] is
//! dropped, which bounds memory whatever the peer does. A stream stops reading when the memory budget that all streams
//! share is exhausted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use attic_p2p::bulk::{BulkReceiver, BulkSender};
use attic_p2p::ids::{ClusterId, NodeId};
use attic_p2p::link_speed::TransferSample;
use attic_p2p::network::NetworkHandle;
use attic_p2p::wire::{
    CREDIT_WINDOW, ChunkRange, ChunkedNarId, DeltaBaseOffer, EncodedFrame, Frame, HeldSections,
    MANIFEST_LEN_MAX, PendingCreditCounter, RequestNumber, RequestPriority,
};
use attic_store::frame::checksum;
use attic_store::manifest::ManifestEntry;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::AbortHandle;
use tokio::time::sleep;

use crate::cluster::exchange::stream::{
    BATCH_LEN_MAX, FrameReader, ProtocolViolation, StreamError, greeting, send,
};
use crate::cluster::exchange::traffic::TrafficCounters;

/// A request to a peer about one NAR.
#[derive(Clone, Debug)]
pub(crate) enum DataRequest {
    /// Requests the sections that the peer has, with later updates.
    Have(ChunkedNarId),
    Manifest(ChunkedNarId),
    /// Requests the manifest of a small NAR, followed by all its chunks.
    SmallNar(ChunkedNarId),
    Chunks {
        object: ChunkedNarId,
        ranges: Vec<ChunkRange>,
        priority: RequestPriority,
        deadline: Duration,
        base: Option<DeltaBaseOffer>,
    },
}

/// A request id, unique in this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CallId(u64);

#[derive(Clone)]
pub(crate) struct ReplyRecipient {
    node: NodeId,
    pub(crate) call: CallId,
    listener: ReplySender,
    requested_at: Instant,
}

impl ReplyRecipient {
    pub(crate) fn new(node: NodeId, listener: &ReplySender) -> ReplyRecipient {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        ReplyRecipient {
            node,
            call: CallId(NEXT.fetch_add(1, Ordering::Relaxed)),
            listener: listener.clone(),
            requested_at: Instant::now(),
        }
    }

    pub(crate) async fn send(&self, body: ReplyData) {
        let node = self.node;
        let call = self.call;
        // A caller that stopped listening has dropped its `PendingCall` or is about to.
        let _ = self.listener.send(ReplyEnvelope { node, call, body }).await;
    }
}

/// One of the replies to a request, with the peer and the request that it belongs to.
pub(crate) struct ReplyEnvelope {
    pub(crate) node: NodeId,
    pub(crate) call: CallId,
    pub(crate) body: ReplyData,
}

pub(crate) enum ReplyData {
    Have(HeldSections),
    /// The peer has gained these sections.
    Gained(Vec<u32>),
    /// The peer is fetching these sections from a distant source, so nodes near it need not fetch them from there too.
    Intent(Vec<u32>),
    /// These other nodes are fetching the NAR too.
    Downloaders(Vec<NodeId>),
    /// A requested chunk, not yet verified.
    Chunk {
        chunk: u32,
        bytes: ReceivedFrame,
    },
    Manifest {
        offset: u32,
        total: u32,
        bytes: Bytes,
    },
    /// The peer has no capacity now. The request may be repeated after this time.
    Busy(Duration),
    /// The peer does not have the chunk with this index or, with `None`, the entire NAR.
    NotFound(Option<u32>),
    /// The peer failed or refused.
    Error,
    /// The stream ended; nothing more will come.
    Gone,
}

/// A chunk's compressed bytes, not a protocol message (`Frame`). Dropping it gives the peer credit for the next one.
pub(crate) struct ReceivedFrame {
    pub(crate) bytes: Bytes,
    /// Whether `bytes` are a delta against the request's base.
    pub(crate) is_delta: bool,
    consumed: Arc<UnreturnedCredit>,
    /// The frame's share of the memory budget, which is reserved before the frame is passed to its caller.
    memory: Option<OwnedSemaphorePermit>,
}

impl ReceivedFrame {
    /// Wraps a frame that was read from the bucket, which needs no credit.
    pub(crate) fn from_bucket(bytes: Bytes, memory: OwnedSemaphorePermit) -> Self {
        Self {
            bytes,
            is_delta: false,
            consumed: Arc::default(),
            memory: Some(memory),
        }
    }
}

impl Drop for ReceivedFrame {
    fn drop(&mut self) {
        let len = self.bytes.len() as u64;
        self.consumed.bytes.fetch_add(len, Ordering::Relaxed);
        self.consumed.changed.notify_one();
    }
}

/// Returns whether a frame has the length and checksum that its manifest entry states.
pub(crate) fn matches_entry(frame: &[u8], entry: &ManifestEntry) -> bool {
    frame.len() == entry.frame_len as usize && checksum(frame) == entry.frame_check
}

/// Freed bytes whose credit has not been returned yet.
#[derive(Debug, Default)]
struct UnreturnedCredit {
    bytes: AtomicU64,
    changed: Notify,
}

/// A request in flight. Dropping it cancels the request, but queued replies remain readable.
pub(crate) struct PendingCall {
    pub(crate) id: CallId,
    source: ReplySource,
}

/// The stream or local task that produces the replies to a request.
enum ReplySource {
    RequestStream(Arc<RequestStream>, RequestNumber),
    Task(AbortHandle),
}

impl PendingCall {
    /// Wraps a request to which a local task replies, as it does for the bucket.
    pub(crate) fn from_task(id: CallId, task: AbortHandle) -> Self {
        let source = ReplySource::Task(task);
        Self { id, source }
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        match &self.source {
            ReplySource::RequestStream(stream, number) => stream.cancel_request(*number),
            ReplySource::Task(task) => task.abort(),
        }
    }
}

/// The channel for replies. Its receiver must be drained, or streams block.
pub(crate) type ReplySender = mpsc::Sender<ReplyEnvelope>;

/// A stream to one peer, which is open or being opened. The `ChunkExchange` creates it and runs its task.
pub(crate) struct RequestStream {
    node: NodeId,
    context: Arc<StreamContext>,
    outbox: mpsc::Sender<EncodedFrame>,
    routes: Mutex<ReplyRoutes>,
    consumed: Arc<UnreturnedCredit>,
    /// The credit in bytes that the peer has got since the stream opened.
    granted: AtomicU64,
    closing: Notify,
}

/// The open requests of a stream, by which it routes replies and detects unsolicited ones.
struct ReplyRoutes {
    open: BTreeMap<RequestNumber, ReplyRoute>,
    next: RequestNumber,
    /// The number of replies that may still arrive for cancelled requests.
    late: u64,
    is_closed: bool,
    used_at: Instant,
}

struct ReplyRoute {
    caller: ReplyRecipient,
    request: DataRequest,
    replies_left: u32,
}

pub(crate) struct StreamContext {
    pub(crate) network: NetworkHandle,
    pub(crate) cluster: ClusterId,
    /// The memory budget for received chunks, in units of [`MEMORY_UNIT`].
    pub(crate) memory: Arc<Semaphore>,
    pub(crate) traffic: TrafficCounters,
}

impl RequestStream {
    /// Creates a stream and the queue to pass to [`RequestStream::run`].
    pub(crate) fn new(
        node: NodeId,
        context: Arc<StreamContext>,
    ) -> (Arc<Self>, mpsc::Receiver<EncodedFrame>) {
        let (outbox, queue) = mpsc::channel(OUTBOX_MAX);
        let routes = ReplyRoutes {
            open: BTreeMap::new(),
            next: 0,
            late: 0,
            is_closed: false,
            used_at: Instant::now(),
        };
        let stream = Self {
            node,
            context,
            outbox,
            routes: Mutex::new(routes),
            consumed: Arc::default(),
            granted: AtomicU64::new(CREDIT_WINDOW.into()),
            closing: Notify::new(),
        };
        (Arc::new(stream), queue)
    }

    /// Sends a request without blocking. Returns `None` if the stream is closed, or closes because its queue is full.
    pub(crate) fn request(
        self: &Arc<Self>,
        request: DataRequest,
        listener: &ReplySender,
    ) -> Option<PendingCall> {
        let mut routes = self.routes.lock();
        if routes.is_closed {
            return None;
        }
        let number = routes.free_number();
        let frame = request.clone().into_frame(number).encode();
        if self.outbox.try_send(frame).is_err() {
            routes.is_closed = true;
            self.close();
            return None;
        }
        let route = ReplyRoute {
            caller: ReplyRecipient::new(self.node, listener),
            replies_left: request.replies_max(),
            request,
        };
        let id = route.caller.call;
        let source = ReplySource::RequestStream(Arc::clone(self), number);
        routes.open.insert(number, route);
        routes.used_at = Instant::now();
        Some(PendingCall { id, source })
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.routes.lock().is_closed
    }

    /// Makes [`RequestStream::run`] end with [`StreamError::Stuck`].
    pub(crate) fn close(&self) {
        self.closing.notify_one();
    }

    /// Opens the stream and serves it until it ends, then notifies all waiting callers.
    ///
    /// **Cancellation**: callers are not notified. Only a shutdown of the exchange cancels this.
    pub(crate) async fn run(&self, queue: mpsc::Receiver<EncodedFrame>) -> Result<(), StreamError> {
        let outcome = tokio::select! {
            outcome = self.serve(queue) => outcome,
            () = self.until_idle() => Ok(()),
            () = self.closing.notified() => Err(StreamError::Stuck),
        };
        self.routes.lock().is_closed = true;
        let waiting = std::mem::take(&mut self.routes.lock().open);
        for route in waiting.into_values() {
            route.caller.send(ReplyData::Gone).await;
        }
        outcome
    }

    async fn serve(&self, queue: mpsc::Receiver<EncodedFrame>) -> Result<(), StreamError> {
        let network = &self.context.network;
        let opening = network.open_bulk(self.node);
        let link = network.link(self.node);
        let stream = link.wait(OPEN_TIMEOUT, opening).await??;
        let (sender, receiver) = stream.split();
        tokio::select! {
            outcome = self.write(sender, queue) => outcome,
            outcome = self.read(receiver) => outcome,
        }
    }

    /// Sends requests and credit until the stream fails.
    async fn write(
        &self,
        mut sender: BulkSender,
        mut queue: mpsc::Receiver<EncodedFrame>,
    ) -> Result<(), StreamError> {
        send(&mut sender, greeting(self.context.cluster).encode()).await?;
        let mut pending_credit = PendingCreditCounter::default();
        loop {
            let frame = tokio::select! {
                Some(frame) = queue.recv() => frame,
                () = self.consumed.changed.notified() => {
                    let bytes = self.consumed.bytes.swap(0, Ordering::Relaxed);
                    let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
                    let Some(bytes) = pending_credit.record_consumed(bytes) else { continue };
                    // Count the credit before the peer can use it.
                    self.granted.fetch_add(bytes.into(), Ordering::Relaxed);
                    Frame::Credit { bytes }.encode()
                }
            };
            let mut batch = frame.to_vec();
            while batch.len() < BATCH_LEN_MAX
                && let Ok(frame) = queue.try_recv()
            {
                batch.extend(frame.to_vec());
            }
            sender.send(&batch, &[]).await?;
        }
    }

    /// Routes replies to their callers until the stream fails.
    async fn read(&self, receiver: BulkReceiver) -> Result<(), StreamError> {
        let context = &self.context;
        let mut frames = FrameReader::new(receiver, context.cluster);
        let mut received = 0;
        let link = context.network.link(self.node);
        let greeted = frames.read_greeting();
        link.wait(OPEN_TIMEOUT, greeted).await??;
        while let Some(frame) = frames.next().await? {
            if let Frame::Data { bytes, .. } | Frame::Delta { bytes, .. } = &frame {
                received += bytes.len() as u64;
                if received > self.granted.load(Ordering::Relaxed) {
                    return Err(ProtocolViolation::Overrun.into());
                }
                context.traffic.add_received(self.node, bytes.len() as u64);
            }
            let Some((number, mut reply, is_final)) = split(frame, &self.consumed) else {
                continue;
            };
            let Some(caller) = self.routes.lock().route(number, &reply, is_final)? else {
                continue;
            };
            if let ReplyData::Busy(_) = reply {
                context.network.link(self.node).record_busy();
            }
            if let ReplyData::Chunk { bytes: frame, .. } = &mut reply {
                let sample = TransferSample {
                    len: frame.bytes.len() as u64,
                    is_delta: frame.is_delta,
                    requested_at: caller.requested_at,
                };
                context.network.link(self.node).measure(sample);
                let units = (frame.bytes.len() / MEMORY_UNIT + 1) as u32;
                let memory = Arc::clone(&context.memory).acquire_many_owned(units).await;
                frame.memory = Some(memory.map_err(|_| StreamError::Ended)?);
            }
            caller.send(reply).await;
        }
        Err(StreamError::Ended)
    }

    /// Waits until the stream has been idle for a while, then marks it closed.
    async fn until_idle(&self) {
        loop {
            sleep(IDLE_MAX / 4).await;
            let mut routes = self.routes.lock();
            if routes.open.is_empty() && routes.used_at.elapsed() >= IDLE_MAX {
                routes.is_closed = true;
                return;
            }
        }
    }

    /// Cancels a request. Its remaining replies may be in flight already, so their number is added to `routes.late`.
    fn cancel_request(&self, number: RequestNumber) {
        let mut routes = self.routes.lock();
        let Some(route) = routes.open.remove(&number) else {
            return;
        };
        let late = match route.request {
            DataRequest::Have(_) => LATE_HAVES_MAX,
            DataRequest::Manifest(_) | DataRequest::SmallNar(_) | DataRequest::Chunks { .. } => {
                route.replies_left
            }
        };
        routes.late = (routes.late + u64::from(late)).min(LATE_REPLIES_MAX);
        routes.used_at = Instant::now();
        let cancel = Frame::Cancel { req: number }.encode();
        if !routes.is_closed && self.outbox.try_send(cancel).is_err() {
            self.closing.notify_one();
        }
    }
}

impl ReplyRoutes {
    fn free_number(&mut self) -> RequestNumber {
        loop {
            self.next = self.next.wrapping_add(1);
            if !self.open.contains_key(&self.next) {
                return self.next;
            }
        }
    }

    /// Finds the recipient of a reply. Returns `None` if the request was cancelled.
    fn route(
        &mut self,
        number: RequestNumber,
        reply: &ReplyData,
        is_final: bool,
    ) -> Result<Option<ReplyRecipient>, ProtocolViolation> {
        self.used_at = Instant::now();
        let Some(route) = self.open.get_mut(&number) else {
            let late = self.late.checked_sub(1);
            self.late = late.ok_or(ProtocolViolation::Unsolicited)?;
            return Ok(None);
        };
        if !route.request.accepts(reply) || route.replies_left == 0 {
            return Err(ProtocolViolation::Unsolicited);
        }
        // The peer repeats an `Intent` for as long as its download takes, so those do not count against the limit.
        if !matches!(reply, ReplyData::Intent(_)) {
            route.replies_left -= 1;
        }
        let recipient = route.caller.clone();
        let all_chunks =
            matches!(route.request, DataRequest::Chunks { .. }) && route.replies_left == 0;
        let chunks_follow = matches!(
            (&route.request, reply),
            (DataRequest::SmallNar(_), ReplyData::Manifest { .. })
        );
        if (is_final && !chunks_follow) || all_chunks {
            self.open.remove(&number);
        }
        Ok(Some(recipient))
    }
}

/// Splits a message into its request number, its reply and whether that is the last. Returns `None` if it is no reply.
fn split(
    frame: Frame,
    consumed: &Arc<UnreturnedCredit>,
) -> Option<(RequestNumber, ReplyData, bool)> {
    let is_delta = matches!(frame, Frame::Delta { .. });
    Some(match frame {
        Frame::Have { req, have } => (req, ReplyData::Have(have), false),
        Frame::HaveDelta { req, sections } => (req, ReplyData::Gained(sections), false),
        Frame::Intent { req, sections } => (req, ReplyData::Intent(sections), false),
        Frame::Others { req, nodes } => (req, ReplyData::Downloaders(nodes), false),
        Frame::Data {
            req,
            chunk,
            last,
            bytes,
        }
        | Frame::Delta {
            req,
            chunk,
            last,
            bytes,
        } => {
            let bytes = ReceivedFrame {
                bytes,
                is_delta,
                consumed: Arc::clone(consumed),
                memory: None,
            };
            (req, ReplyData::Chunk { chunk, bytes }, last)
        }
        Frame::Busy { req, retry } => (req, ReplyData::Busy(retry), true),
        Frame::NotFound { req, chunk } => (req, ReplyData::NotFound(chunk), chunk.is_none()),
        Frame::Error { req, .. } => (req, ReplyData::Error, true),
        Frame::Manifest {
            req,
            offset,
            total,
            bytes,
        } => {
            let last = u64::from(offset) + bytes.len() as u64 >= u64::from(total);
            let part = ReplyData::Manifest {
                offset,
                total,
                bytes,
            };
            (req, part, last)
        }
        _ => return None,
    })
}

impl DataRequest {
    /// Returns whether an honest peer may send `reply` for this request.
    fn accepts(&self, reply: &ReplyData) -> bool {
        let has_base = matches!(self, Self::Chunks { base: Some(_), .. });
        match *reply {
            ReplyData::Chunk { ref bytes, .. } if bytes.is_delta && !has_base => false,
            ReplyData::Chunk { chunk, .. } | ReplyData::NotFound(Some(chunk)) => match self {
                Self::Chunks { ranges, .. } => ranges
                    .iter()
                    .any(|range| chunk >= range.first && chunk - range.first < range.count),
                Self::SmallNar(_) => true,
                Self::Have(_) | Self::Manifest(_) => false,
            },
            ReplyData::Have(_)
            | ReplyData::Gained(_)
            | ReplyData::Intent(_)
            | ReplyData::Downloaders(_) => {
                matches!(self, Self::Have(_))
            }
            ReplyData::Manifest { .. } => {
                matches!(self, Self::Manifest(_) | Self::SmallNar(_))
            }
            ReplyData::Busy(_) | ReplyData::NotFound(None) | ReplyData::Error | ReplyData::Gone => {
                true
            }
        }
    }

    fn replies_max(&self) -> u32 {
        match self {
            Self::Have(_) => HAVES_MAX,
            Self::Manifest(_) => MANIFEST_PARTS_MAX,
            Self::SmallNar(_) => SMALL_NAR_REPLIES_MAX,
            Self::Chunks { ranges, .. } => ranges.iter().map(|range| range.count).sum(),
        }
    }

    fn into_frame(self, req: RequestNumber) -> Frame {
        match self {
            Self::Have(object) => Frame::HaveQuery { req, object },
            Self::Manifest(object) => Frame::ManifestQuery { req, object },
            Self::SmallNar(object) => Frame::GetMany {
                req,
                objects: vec![object],
            },
            Self::Chunks {
                object,
                ranges,
                priority,
                deadline,
                base,
            } => Frame::Get {
                req,
                object,
                ranges,
                priority,
                deadline,
                base: base.map(Box::new),
            },
        }
    }
}

/// One permit of the shared memory budget stands for this many bytes.
pub(crate) const MEMORY_UNIT: usize = 1024;
/// A stream is given up if the peer is silent for this long before its greeting.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
const IDLE_MAX: Duration = Duration::from_secs(60);
/// With more queued requests than this, the peer counts as stuck.
const OUTBOX_MAX: usize = 4096;
/// Limits the replies to one `Have` query. Each section is reported once.
const HAVES_MAX: u32 = 1 << 16;
/// Only the last part of a manifest may be shorter than this. Tiny parts would otherwise count as progress.
pub(crate) const MANIFEST_PART_LEN_MIN: usize = 64 << 10;
const MANIFEST_PARTS_MAX: u32 = (MANIFEST_LEN_MAX / MANIFEST_PART_LEN_MIN) as u32;
/// This exceeds the number of chunks that the manifest of a small NAR may have.
const SMALL_NAR_REPLIES_MAX: u32 = 512;
/// These limit the late replies that are tolerated in total, and for each cancelled `Have` query.
const LATE_REPLIES_MAX: u64 = 1 << 20;
const LATE_HAVES_MAX: u32 = 1024;
