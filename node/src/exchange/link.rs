//! A bulk stream that carries this node's chunk requests to one peer.
//!
//! A link numbers its requests and routes each reply to its caller. It never retries: when it ends, waiting callers
//! receive [`ReplyBody::Gone`] and retry on another link or peer.
//!
//! A peer cannot make a link buffer more than was requested. Unsolicited replies, excess replies and bytes beyond the
//! peer's credit are [`Violation`]s and end the link. Credit is returned when a chunk's [`ReceivedFrame`] is
//! dropped, which bounds memory whatever the peer does. A link stops reading when the memory budget that all links
//! share is exhausted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use attic_p2p::bulk::{BulkReceiver, BulkSender};
use attic_p2p::ids::{ClusterId, NodeId};
use attic_p2p::link_speed::TransferSample;
use attic_p2p::network::Network;
use attic_p2p::wire::{
    BaseRegions, CREDIT_WINDOW, ChunkRange, CreditMeter, EncodedFrame, Frame, Have,
    MANIFEST_LEN_MAX, NarObject, RequestNumber, RequestPriority,
};
use attic_store::frame::checksum;
use attic_store::manifest::ManifestEntry;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::AbortHandle;
use tokio::time::sleep;

use crate::exchange::stream::{BATCH_LEN_MAX, FrameReader, LinkError, Violation, greeting, send};
use crate::exchange::traffic::Traffic;

/// A request to a peer about one NAR. A *section* is a run of consecutive chunks.
#[derive(Clone, Debug)]
pub(crate) enum Request {
    /// Requests the sections that the peer has, with later updates.
    Have(NarObject),
    /// Requests the encoded manifest.
    Manifest(NarObject),
    /// Requests the manifest of a small NAR, followed by all its chunks.
    Whole(NarObject),
    Chunks {
        object: NarObject,
        ranges: Vec<ChunkRange>,
        priority: RequestPriority,
        deadline: Duration,
        base: Option<BaseRegions>,
    },
}

/// A request id, unique in this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CallId(u64);

/// The destination of the replies to one request.
#[derive(Clone)]
pub(crate) struct Caller {
    node: NodeId,
    pub(crate) call: CallId,
    listener: Listener,
    asked_at: Instant,
}

impl Caller {
    pub(crate) fn new(node: NodeId, listener: &Listener) -> Caller {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Caller {
            node,
            call: CallId(NEXT.fetch_add(1, Ordering::Relaxed)),
            listener: listener.clone(),
            asked_at: Instant::now(),
        }
    }

    pub(crate) async fn send(&self, body: ResponseBody) {
        let node = self.node;
        let call = self.call;
        // A caller that stopped listening has dropped its `PendingCall` or is about to.
        let _ = self.listener.send(Response { node, call, body }).await;
    }
}

/// One of the replies to a request, with the peer and the request that it belongs to.
pub(crate) struct Response {
    pub(crate) node: NodeId,
    pub(crate) call: CallId,
    pub(crate) body: ResponseBody,
}

pub(crate) enum ResponseBody {
    Have(Have),
    /// The peer has gained these sections.
    Gained(Vec<u32>),
    /// The peer is fetching these sections from a far source.
    Intent(Vec<u32>),
    /// These other nodes are fetching the NAR too.
    Others(Vec<NodeId>),
    /// A requested frame, not yet verified.
    Chunk {
        chunk: u32,
        bytes: ReceivedFrame,
    },
    /// A part of a manifest.
    Manifest {
        offset: u32,
        total: u32,
        bytes: Bytes,
    },
    Busy(Duration),
    NotFound(Option<u32>),
    /// The peer failed or refused.
    Error,
    /// The link ended; nothing more will come.
    Gone,
}

/// A frame in memory. Dropping it gives the peer credit for the next one.
pub(crate) struct ReceivedFrame {
    pub(crate) bytes: Bytes,
    /// Whether `bytes` are a delta against the request's base.
    pub(crate) is_delta: bool,
    consumed: Arc<Consumed>,
    /// Reserved before the frame is passed to its caller.
    memory: Option<OwnedSemaphorePermit>,
}

impl ReceivedFrame {
    /// Wraps a frame that was read from the bucket, which needs no credit.
    pub(crate) fn of_bucket(bytes: Bytes, memory: OwnedSemaphorePermit) -> ReceivedFrame {
        ReceivedFrame {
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
struct Consumed {
    bytes: AtomicU64,
    changed: Notify,
}

/// A request in flight. Dropping it cancels the request, but queued replies remain readable.
pub(crate) struct Call {
    pub(crate) id: CallId,
    of: Callee,
}

/// The link or local task that produces the replies to a request.
enum Callee {
    Link(Arc<Link>, RequestNumber),
    Task(AbortHandle),
}

impl Call {
    /// Wraps a request to which a local task replies, as it does for the bucket.
    pub(crate) fn of_task(id: CallId, task: AbortHandle) -> Call {
        let of = Callee::Task(task);
        Call { id, of }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        match &self.of {
            Callee::Link(link, number) => link.withdraw(*number),
            Callee::Task(task) => task.abort(),
        }
    }
}

/// The channel for replies. Its receiver must be drained, or links block.
pub(crate) type Listener = mpsc::Sender<Response>;

/// A stream to one peer, which is open or being opened. The `ChunkExchange` creates it and runs its task.
pub(crate) struct Link {
    node: NodeId,
    parts: Arc<LinkParts>,
    outbox: mpsc::Sender<EncodedFrame>,
    routes: Mutex<Routes>,
    consumed: Arc<Consumed>,
    /// The credit in bytes that the peer has got since the stream opened.
    granted: AtomicU64,
    closing: Notify,
}

/// The open requests of a link, by which it routes replies and detects unsolicited ones.
struct Routes {
    open: BTreeMap<RequestNumber, Route>,
    next: RequestNumber,
    /// The number of replies that may still arrive for cancelled requests.
    late: u64,
    closed: bool,
    used: Instant,
}

struct Route {
    caller: Caller,
    request: Request,
    left: u32,
}

/// The state that all links share.
pub(crate) struct LinkParts {
    pub(crate) network: Network,
    pub(crate) cluster: ClusterId,
    /// The memory budget for received chunks, in units of [`MEMORY_UNIT`].
    pub(crate) memory: Arc<Semaphore>,
    pub(crate) traffic: Traffic,
}

impl Link {
    /// Creates a link and the queue to pass to [`Link::run`].
    pub(crate) fn new(
        node: NodeId,
        parts: Arc<LinkParts>,
    ) -> (Arc<Link>, mpsc::Receiver<EncodedFrame>) {
        let (outbox, queue) = mpsc::channel(OUTBOX_MAX);
        let routes = Routes {
            open: BTreeMap::new(),
            next: 0,
            late: 0,
            closed: false,
            used: Instant::now(),
        };
        let link = Link {
            node,
            parts,
            outbox,
            routes: Mutex::new(routes),
            consumed: Arc::default(),
            granted: AtomicU64::new(CREDIT_WINDOW.into()),
            closing: Notify::new(),
        };
        (Arc::new(link), queue)
    }

    /// Sends a request without blocking. Returns `None` if the link is closed, or closes because its queue is full.
    pub(crate) fn request(self: &Arc<Link>, request: Request, listener: &Listener) -> Option<Call> {
        let mut routes = self.routes.lock();
        if routes.closed {
            return None;
        }
        let number = routes.free_number();
        let frame = request.clone().into_frame(number).encode();
        if self.outbox.try_send(frame).is_err() {
            routes.closed = true;
            self.close();
            return None;
        }
        let route = Route {
            caller: Caller::new(self.node, listener),
            left: request.answers_max(),
            request,
        };
        let id = route.caller.call;
        let of = Callee::Link(Arc::clone(self), number);
        routes.open.insert(number, route);
        routes.used = Instant::now();
        Some(Call { id, of })
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.routes.lock().closed
    }

    /// Ends the link soon.
    pub(crate) fn close(&self) {
        self.closing.notify_one();
    }

    /// Opens the stream and serves it until it ends, then notifies all waiting callers.
    ///
    /// **Cancellation**: callers are not notified. Only a shutdown of the exchange cancels this.
    pub(crate) async fn run(&self, queue: mpsc::Receiver<EncodedFrame>) -> Result<(), LinkError> {
        let outcome = tokio::select! {
            outcome = self.serve(queue) => outcome,
            () = self.idle() => Ok(()),
            () = self.closing.notified() => Err(LinkError::Stuck),
        };
        self.routes.lock().closed = true;
        let waiting = std::mem::take(&mut self.routes.lock().open);
        for route in waiting.into_values() {
            route.caller.send(ResponseBody::Gone).await;
        }
        outcome
    }

    async fn serve(&self, queue: mpsc::Receiver<EncodedFrame>) -> Result<(), LinkError> {
        let network = &self.parts.network;
        let opening = network.open_bulk(self.node);
        let stream = network
            .link(self.node)
            .wait(OPEN_PATIENCE, opening)
            .await??;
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
    ) -> Result<(), LinkError> {
        send(&mut sender, greeting(self.parts.cluster).encode()).await?;
        let mut meter = CreditMeter::default();
        loop {
            let frame = tokio::select! {
                Some(frame) = queue.recv() => frame,
                () = self.consumed.changed.notified() => {
                    let bytes = self.consumed.bytes.swap(0, Ordering::Relaxed);
                    let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
                    let Some(bytes) = meter.record_consumed(bytes) else { continue };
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
    async fn read(&self, receiver: BulkReceiver) -> Result<(), LinkError> {
        let parts = &self.parts;
        let mut frames = FrameReader::new(receiver, parts.cluster);
        let mut received = 0;
        parts
            .network
            .link(self.node)
            .wait(OPEN_PATIENCE, frames.greeting())
            .await??;
        while let Some(frame) = frames.next().await? {
            if let Frame::Data { bytes, .. } | Frame::Delta { bytes, .. } = &frame {
                received += bytes.len() as u64;
                if received > self.granted.load(Ordering::Relaxed) {
                    return Err(Violation::Overrun.into());
                }
                parts.traffic.received(self.node, bytes.len() as u64);
            }
            let Some((number, mut answer, over)) = split(frame, &self.consumed) else {
                continue;
            };
            let Some(caller) = self.routes.lock().route(number, &answer, over)? else {
                continue;
            };
            if let ResponseBody::Chunk { bytes: frame, .. } = &mut answer {
                let answer = TransferSample {
                    len: frame.bytes.len() as u64,
                    is_delta: frame.is_delta,
                    requested_at: caller.asked_at,
                };
                parts.network.link(self.node).measure(answer);
                let units = (frame.bytes.len() / MEMORY_UNIT + 1) as u32;
                let memory = Arc::clone(&parts.memory).acquire_many_owned(units).await;
                frame.memory = Some(memory.map_err(|_| LinkError::Ended)?);
            }
            caller.send(answer).await;
        }
        Err(LinkError::Ended)
    }

    /// Waits until the link has been idle for a while, then marks it closed.
    async fn idle(&self) {
        loop {
            sleep(IDLE_MAX / 4).await;
            let mut routes = self.routes.lock();
            if routes.open.is_empty() && routes.used.elapsed() >= IDLE_MAX {
                routes.closed = true;
                return;
            }
        }
    }

    fn withdraw(&self, number: RequestNumber) {
        let mut routes = self.routes.lock();
        let Some(route) = routes.open.remove(&number) else {
            return;
        };
        let late = match route.request {
            Request::Have(_) => DELTAS_LATE_MAX,
            Request::Manifest(_) | Request::Whole(_) | Request::Chunks { .. } => route.left,
        };
        routes.late = (routes.late + u64::from(late)).min(LATE_MAX);
        routes.used = Instant::now();
        let cancel = Frame::Cancel { req: number }.encode();
        if !routes.closed && self.outbox.try_send(cancel).is_err() {
            self.closing.notify_one();
        }
    }
}

impl Routes {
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
        answer: &ResponseBody,
        over: bool,
    ) -> Result<Option<Caller>, Violation> {
        self.used = Instant::now();
        let Some(route) = self.open.get_mut(&number) else {
            self.late = self.late.checked_sub(1).ok_or(Violation::Unsolicited)?;
            return Ok(None);
        };
        if !route.request.accepts(answer) || route.left == 0 {
            return Err(Violation::Unsolicited);
        }
        // An intent is repeated for as long as the download takes.
        if !matches!(answer, ResponseBody::Intent(_)) {
            route.left -= 1;
        }
        let to = route.caller.clone();
        let all_chunks = matches!(route.request, Request::Chunks { .. }) && route.left == 0;
        let chunks_follow = matches!(
            (&route.request, answer),
            (Request::Whole(_), ResponseBody::Manifest { .. })
        );
        if (over && !chunks_follow) || all_chunks {
            self.open.remove(&number);
        }
        Ok(Some(to))
    }
}

/// Splits a frame into its request number, its reply and whether that is final. Returns `None` for other frames.
fn split(frame: Frame, consumed: &Arc<Consumed>) -> Option<(RequestNumber, ResponseBody, bool)> {
    let is_delta = matches!(frame, Frame::Delta { .. });
    Some(match frame {
        Frame::Have { req, have } => (req, ResponseBody::Have(have), false),
        Frame::HaveDelta { req, sections } => (req, ResponseBody::Gained(sections), false),
        Frame::Intent { req, sections } => (req, ResponseBody::Intent(sections), false),
        Frame::Others { req, nodes } => (req, ResponseBody::Others(nodes), false),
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
            (req, ResponseBody::Chunk { chunk, bytes }, last)
        }
        Frame::Busy { req, retry } => (req, ResponseBody::Busy(retry), true),
        Frame::NotFound { req, chunk } => (req, ResponseBody::NotFound(chunk), chunk.is_none()),
        Frame::Error { req, .. } => (req, ResponseBody::Error, true),
        Frame::Manifest {
            req,
            offset,
            total,
            bytes,
        } => {
            let last = u64::from(offset) + bytes.len() as u64 >= u64::from(total);
            let part = ResponseBody::Manifest {
                offset,
                total,
                bytes,
            };
            (req, part, last)
        }
        _ => return None,
    })
}

impl Request {
    fn accepts(&self, answer: &ResponseBody) -> bool {
        let has_base = matches!(self, Request::Chunks { base: Some(_), .. });
        match *answer {
            ResponseBody::Chunk { ref bytes, .. } if bytes.is_delta && !has_base => false,
            ResponseBody::Chunk { chunk, .. } | ResponseBody::NotFound(Some(chunk)) => match self {
                Request::Chunks { ranges, .. } => ranges
                    .iter()
                    .any(|range| chunk >= range.first && chunk - range.first < range.count),
                Request::Whole(_) => true,
                Request::Have(_) | Request::Manifest(_) => false,
            },
            ResponseBody::Have(_)
            | ResponseBody::Gained(_)
            | ResponseBody::Intent(_)
            | ResponseBody::Others(_) => {
                matches!(self, Request::Have(_))
            }
            ResponseBody::Manifest { .. } => {
                matches!(self, Request::Manifest(_) | Request::Whole(_))
            }
            ResponseBody::Busy(_)
            | ResponseBody::NotFound(None)
            | ResponseBody::Error
            | ResponseBody::Gone => true,
        }
    }

    fn answers_max(&self) -> u32 {
        match self {
            Request::Have(_) => HAVES_MAX,
            Request::Manifest(_) => MANIFEST_PARTS_MAX,
            Request::Whole(_) => WHOLE_ANSWERS_MAX,
            Request::Chunks { ranges, .. } => ranges.iter().map(|range| range.count).sum(),
        }
    }

    fn into_frame(self, req: RequestNumber) -> Frame {
        match self {
            Request::Have(object) => Frame::HaveQuery { req, object },
            Request::Manifest(object) => Frame::ManifestQuery { req, object },
            Request::Whole(object) => Frame::GetMany {
                req,
                objects: vec![object],
            },
            Request::Chunks {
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
const OPEN_PATIENCE: Duration = Duration::from_secs(10);
/// A stream without requests is closed after this long.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// With more queued requests than this, the peer counts as stuck.
const OUTBOX_MAX: usize = 4096;
/// Limits the replies to one `Have` query. Each section is reported once.
const HAVES_MAX: u32 = 1 << 16;
/// Only the last part of a manifest may be shorter than this. Tiny parts would otherwise count as progress.
pub(crate) const MANIFEST_PART_LEN_MIN: usize = 64 << 10;
const MANIFEST_PARTS_MAX: u32 = (MANIFEST_LEN_MAX / MANIFEST_PART_LEN_MIN) as u32;
/// This exceeds the number of chunks that the manifest of a small NAR may have.
const WHOLE_ANSWERS_MAX: u32 = 128;
/// These limit the late replies that are tolerated in total, and for each cancelled `Have` query.
const LATE_MAX: u64 = 1 << 20;
const DELTAS_LATE_MAX: u32 = 1024;
