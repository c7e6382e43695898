//! A bulk stream carrying this node's requests to one peer.
//!
//! A link numbers its requests and routes each answer to the caller. It never retries: when it
//! ends, waiting callers receive [`Answer::Gone`] and retry on another link or peer.
//!
//! A peer cannot make a link buffer more than was requested. Unsolicited answers, excess answers
//! and bytes beyond its credit are [`Violation`]s and end the link. Credit is returned when a chunk's
//! [`Received`] is dropped, which bounds memory whatever the peer does. A link stops reading when
//! the memory budget shared by all links is exhausted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use attic_p2p::bulk::{BulkError, BulkReceiver, BulkSender, OpenError};
use attic_p2p::ids::{ClusterId, NodeId};
use attic_p2p::network::Network;
use attic_p2p::wire::{
    CREDIT_WINDOW, ChunkRange, CreditMeter, Decoder, Encoded, Frame, Have, Hello, MANIFEST_LEN_MAX,
    Object, PROTOCOL, Priority, RequestNumber, WireError,
};
use attic_store::frame::check;
use attic_store::manifest::ManifestEntry;
use bytes::Bytes;
use parking_lot::Mutex;
use thiserror::Error;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

/// A request to a peer.
#[derive(Clone, Debug)]
pub(crate) enum Question {
    /// The segments that the peer holds, with later updates.
    Have(Object),
    /// The encoded manifest.
    Manifest(Object),
    Chunks {
        object: Object,
        ranges: Vec<ChunkRange>,
        priority: Priority,
        deadline: Duration,
    },
}

/// A request id, unique in this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AskId(u64);

/// The destination of the answers to one request.
#[derive(Clone)]
pub(super) struct Caller {
    node: NodeId,
    pub(super) ask: AskId,
    listener: Listener,
}

impl Caller {
    pub(super) fn new(node: NodeId, listener: &Listener) -> Caller {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Caller {
            node,
            ask: AskId(NEXT.fetch_add(1, Ordering::Relaxed)),
            listener: listener.clone(),
        }
    }

    pub(super) async fn send(&self, answer: Answer) {
        let (node, ask) = (self.node, self.ask);
        // A caller that stopped listening has dropped its `Asked` or is about to.
        let _ = self.listener.send(Response { node, ask, answer }).await;
    }
}

/// An answer, or a part of one.
pub(crate) struct Response {
    pub(crate) node: NodeId,
    pub(crate) ask: AskId,
    pub(crate) answer: Answer,
}

pub(crate) enum Answer {
    Have(Have),
    /// More segments.
    Gained(Vec<u32>),
    /// Other nodes fetching the object.
    Others(Vec<NodeId>),
    /// A requested frame, not yet verified.
    Chunk {
        chunk: u32,
        bytes: Received,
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
pub(crate) struct Received {
    pub(super) bytes: Bytes,
    consumed: Arc<Consumed>,
    /// Reserved before the frame is passed to its caller.
    memory: Option<OwnedSemaphorePermit>,
}

impl Received {
    /// A frame read from the bucket, which needs no credit.
    pub(crate) fn of_bucket(bytes: Bytes, memory: OwnedSemaphorePermit) -> Received {
        Received {
            bytes,
            consumed: Arc::default(),
            memory: Some(memory),
        }
    }
}

impl Drop for Received {
    fn drop(&mut self) {
        let len = self.bytes.len() as u64;
        self.consumed.bytes.fetch_add(len, Ordering::Relaxed);
        self.consumed.news.notify_one();
    }
}

/// Whether a frame matches its manifest entry.
pub(super) fn is_pinned(frame: &[u8], entry: &ManifestEntry) -> bool {
    frame.len() == entry.frame_len as usize && check(frame) == entry.frame_check
}

/// Freed bytes whose credit has not been returned yet.
#[derive(Debug, Default)]
struct Consumed {
    bytes: AtomicU64,
    news: Notify,
}

/// A request in flight. Dropping it cancels the request; queued answers remain readable.
pub(crate) struct Asked {
    pub(super) id: AskId,
    of: AskedOf,
}

/// The source of the answers.
enum AskedOf {
    Link(Arc<Link>, RequestNumber),
    Task(AbortHandle),
}

impl Asked {
    /// A question that a task answers.
    pub(crate) fn of_task(id: AskId, task: AbortHandle) -> Asked {
        let of = AskedOf::Task(task);
        Asked { id, of }
    }
}

impl Drop for Asked {
    fn drop(&mut self) {
        match &self.of {
            AskedOf::Link(link, number) => link.withdraw(*number),
            AskedOf::Task(task) => task.abort(),
        }
    }
}

/// The channel for answers. Its receiver must be drained, or links block.
pub(crate) type Listener = mpsc::Sender<Response>;

/// A stream to one peer, open or being opened.
pub(crate) struct Link {
    node: NodeId,
    parts: Arc<LinkParts>,
    outbox: mpsc::Sender<Encoded>,
    routes: Mutex<Routes>,
    consumed: Arc<Consumed>,
    /// Credit given since the stream opened.
    granted: AtomicU64,
    closing: Notify,
}

struct Routes {
    open: BTreeMap<RequestNumber, Route>,
    next: RequestNumber,
    /// Answers still allowed for cancelled requests.
    late: u64,
    closed: bool,
    used: Instant,
}

struct Route {
    caller: Caller,
    question: Question,
    /// Answers that may still come.
    left: u32,
}

/// The state that all links share.
pub(crate) struct LinkParts {
    pub(crate) network: Network,
    pub(crate) cluster: ClusterId,
    /// In units of [`MEMORY_UNIT`].
    pub(crate) memory: Arc<Semaphore>,
    pub(crate) traffic: Traffic,
}

/// Bytes of chunks, by peer, since the start.
#[derive(Default)]
pub(crate) struct Traffic(Mutex<BTreeMap<NodeId, Moved>>);

/// Bytes of chunks moved to and from a peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Moved {
    pub(crate) sent: u64,
    pub(crate) received: u64,
}

impl Traffic {
    pub(crate) fn sent(&self, node: NodeId, bytes: u64) {
        self.count(node, |moved| moved.sent += bytes);
    }

    pub(crate) fn received(&self, node: NodeId, bytes: u64) {
        self.count(node, |moved| moved.received += bytes);
    }

    pub(crate) fn of(&self, node: &NodeId) -> Moved {
        self.0.lock().get(node).copied().unwrap_or_default()
    }

    /// Totals over all peers.
    pub(crate) fn all(&self) -> Moved {
        let add = |sum: Moved, moved: &Moved| Moved {
            sent: sum.sent + moved.sent,
            received: sum.received + moved.received,
        };
        self.0.lock().values().fold(Moved::default(), add)
    }

    fn count(&self, node: NodeId, count: impl FnOnce(&mut Moved)) {
        let mut by_peer = self.0.lock();
        if by_peer.len() < TRAFFIC_PEERS_MAX || by_peer.contains_key(&node) {
            count(by_peer.entry(node).or_default());
        }
    }
}

/// Peers whose bytes are counted.
const TRAFFIC_PEERS_MAX: usize = 4096;

/// The reason a link ended, other than being idle.
#[derive(Debug, Error)]
pub(crate) enum LinkError {
    #[error("open bulk stream")]
    Open(#[from] OpenError),
    #[error("no bulk stream within {} s", OPEN_DEADLINE.as_secs())]
    OpenDeadline,
    #[error(transparent)]
    Stream(#[from] BulkError),
    #[error("the peer is unresponsive")]
    Stuck,
    #[error("the peer ended the stream")]
    Ended,
    #[error(transparent)]
    Violation(#[from] Violation),
}

/// A protocol violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub(crate) enum Violation {
    #[error(transparent)]
    Wire(#[from] WireError),
    #[error("no greeting, or a second one")]
    Greeting,
    #[error("greeting of another cluster")]
    Cluster,
    #[error("unsolicited answer")]
    Unasked,
    #[error("more bytes than it had credit for")]
    Overrun,
}

impl Link {
    /// Creates a link and the queue to pass to [`Link::run`].
    pub(crate) fn new(node: NodeId, parts: Arc<LinkParts>) -> (Arc<Link>, mpsc::Receiver<Encoded>) {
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

    /// Sends a request without blocking. `None` if the link is closed, or closes now because its send
    /// queue is full.
    pub(crate) fn ask(self: &Arc<Link>, question: Question, listener: &Listener) -> Option<Asked> {
        let mut routes = self.routes.lock();
        if routes.closed {
            return None;
        }
        let number = routes.free_number();
        let frame = question.clone().into_frame(number).encode();
        if self.outbox.try_send(frame).is_err() {
            routes.closed = true;
            self.close();
            return None;
        }
        let route = Route {
            caller: Caller::new(self.node, listener),
            left: question.answers_max(),
            question,
        };
        let (id, of) = (route.caller.ask, AskedOf::Link(Arc::clone(self), number));
        routes.open.insert(number, route);
        routes.used = Instant::now();
        Some(Asked { id, of })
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
    pub(crate) async fn run(&self, queue: mpsc::Receiver<Encoded>) -> Result<(), LinkError> {
        let outcome = tokio::select! {
            outcome = self.converse(queue) => outcome,
            () = self.rest() => Ok(()),
            () = self.closing.notified() => Err(LinkError::Stuck),
        };
        self.routes.lock().closed = true;
        let waiting = std::mem::take(&mut self.routes.lock().open);
        for route in waiting.into_values() {
            route.caller.send(Answer::Gone).await;
        }
        outcome
    }

    async fn converse(&self, queue: mpsc::Receiver<Encoded>) -> Result<(), LinkError> {
        let opening = timeout(OPEN_DEADLINE, self.parts.network.open_bulk(self.node));
        let stream = opening.await.map_err(|_| LinkError::OpenDeadline)??;
        let (sender, receiver) = stream.split();
        tokio::select! {
            outcome = self.write(sender, queue) => outcome,
            outcome = self.read(receiver) => outcome,
        }
    }

    /// Sends questions and credit until the stream fails.
    async fn write(
        &self,
        mut sender: BulkSender,
        mut queue: mpsc::Receiver<Encoded>,
    ) -> Result<(), LinkError> {
        send(&mut sender, greeting(self.parts.cluster).encode()).await?;
        let mut meter = CreditMeter::default();
        loop {
            let frame = tokio::select! {
                Some(frame) = queue.recv() => frame,
                () = self.consumed.news.notified() => {
                    let bytes = self.consumed.bytes.swap(0, Ordering::Relaxed);
                    let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
                    let Some(bytes) = meter.consumed(bytes) else { continue };
                    // Count the credit before the peer can use it.
                    self.granted.fetch_add(bytes.into(), Ordering::Relaxed);
                    Frame::Credit { bytes }.encode()
                }
            };
            send(&mut sender, frame).await?;
        }
    }

    /// Routes answers to their callers until the stream fails.
    async fn read(&self, receiver: BulkReceiver) -> Result<(), LinkError> {
        let parts = &self.parts;
        let (mut frames, mut received) = (FrameReader::new(receiver, parts.cluster), 0);
        while let Some(frame) = frames.next().await? {
            if let Frame::Data { bytes, .. } = &frame {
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
            if let Answer::Chunk { bytes: frame, .. } = &mut answer {
                let units = (frame.bytes.len() / MEMORY_UNIT + 1) as u32;
                let memory = Arc::clone(&parts.memory).acquire_many_owned(units).await;
                frame.memory = Some(memory.map_err(|_| LinkError::Ended)?);
            }
            caller.send(answer).await;
        }
        Err(LinkError::Ended)
    }

    /// Waits until the link has been idle for a while, then marks it closed.
    async fn rest(&self) {
        loop {
            sleep(REST_AFTER / 4).await;
            let mut routes = self.routes.lock();
            if routes.open.is_empty() && routes.used.elapsed() >= REST_AFTER {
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
        let late = match route.question {
            Question::Have(_) => DELTAS_LATE_MAX,
            Question::Manifest(_) | Question::Chunks { .. } => route.left,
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

    /// Finds the caller for an answer. `None` if the request was cancelled.
    fn route(
        &mut self,
        number: RequestNumber,
        answer: &Answer,
        over: bool,
    ) -> Result<Option<Caller>, Violation> {
        self.used = Instant::now();
        let Some(route) = self.open.get_mut(&number) else {
            self.late = self.late.checked_sub(1).ok_or(Violation::Unasked)?;
            return Ok(None);
        };
        if !route.question.accepts(answer) || route.left == 0 {
            return Err(Violation::Unasked);
        }
        route.left -= 1;
        let to = route.caller.clone();
        let all_chunks = matches!(route.question, Question::Chunks { .. }) && route.left == 0;
        if over || all_chunks {
            self.open.remove(&number);
        }
        Ok(Some(to))
    }
}

/// Splits a response into request number, content and whether it is final. `None` for request
/// frames, which are ignored.
fn split(frame: Frame, consumed: &Arc<Consumed>) -> Option<(RequestNumber, Answer, bool)> {
    Some(match frame {
        Frame::Have { req, have } => (req, Answer::Have(have), false),
        Frame::HaveDelta { req, segments } => (req, Answer::Gained(segments), false),
        Frame::Others { req, nodes } => (req, Answer::Others(nodes), false),
        Frame::Data {
            req,
            chunk,
            last,
            bytes,
        } => {
            let bytes = Received {
                bytes,
                consumed: Arc::clone(consumed),
                memory: None,
            };
            (req, Answer::Chunk { chunk, bytes }, last)
        }
        Frame::Busy { req, retry } => (req, Answer::Busy(retry), true),
        Frame::NotFound { req, chunk } => (req, Answer::NotFound(chunk), chunk.is_none()),
        Frame::Error { req, .. } => (req, Answer::Error, true),
        Frame::Manifest {
            req,
            offset,
            total,
            bytes,
        } => {
            let last = u64::from(offset) + bytes.len() as u64 >= u64::from(total);
            let part = Answer::Manifest {
                offset,
                total,
                bytes,
            };
            (req, part, last)
        }
        _ => return None,
    })
}

impl Question {
    fn accepts(&self, answer: &Answer) -> bool {
        match *answer {
            Answer::Chunk { chunk, .. } | Answer::NotFound(Some(chunk)) => {
                let has = |of: &ChunkRange| chunk >= of.first && chunk - of.first < of.count;
                matches!(self, Question::Chunks { ranges, .. } if ranges.iter().any(has))
            }
            Answer::Have(_) | Answer::Gained(_) | Answer::Others(_) => {
                matches!(self, Question::Have(_))
            }
            Answer::Manifest { .. } => matches!(self, Question::Manifest(_)),
            Answer::Busy(_) | Answer::NotFound(None) | Answer::Error | Answer::Gone => true,
        }
    }

    fn answers_max(&self) -> u32 {
        match self {
            Question::Have(_) => HAVES_MAX,
            Question::Manifest(_) => MANIFEST_PARTS_MAX,
            Question::Chunks { ranges, .. } => ranges.iter().map(|range| range.count).sum(),
        }
    }

    fn into_frame(self, req: RequestNumber) -> Frame {
        match self {
            Question::Have(object) => Frame::HaveQuery { req, object },
            Question::Manifest(object) => Frame::ManifestQuery { req, object },
            Question::Chunks {
                object,
                ranges,
                priority,
                deadline,
            } => Frame::Get {
                req,
                object,
                ranges,
                priority,
                deadline,
            },
        }
    }
}

/// The first frame that each side sends.
pub(crate) fn greeting(cluster: ClusterId) -> Frame {
    Frame::Hello(Hello {
        protocol: PROTOCOL,
        capabilities: 0,
        window: CREDIT_WINDOW,
        cluster,
    })
}

/// The frames of a stream after its greeting, which must come first, in time, and only once.
pub(super) struct FrameReader {
    receiver: BulkReceiver,
    decoder: Decoder,
    cluster: ClusterId,
    greeted: bool,
}

impl FrameReader {
    pub(super) fn new(receiver: BulkReceiver, cluster: ClusterId) -> FrameReader {
        FrameReader {
            receiver,
            decoder: Decoder::new(),
            cluster,
            greeted: false,
        }
    }

    pub(super) async fn next(&mut self) -> Result<Option<Frame>, LinkError> {
        loop {
            match (self.decoder.next().map_err(Violation::Wire)?, self.greeted) {
                (Some(Frame::Hello(hello)), false) if hello.protocol >= PROTOCOL => {
                    if hello.cluster != self.cluster {
                        return Err(Violation::Cluster.into());
                    }
                    self.greeted = true;
                }
                (Some(Frame::Hello(_)), _) | (Some(_), false) => {
                    return Err(Violation::Greeting.into());
                }
                (Some(frame), true) => return Ok(Some(frame)),
                (None, greeted) => {
                    let more = self.receiver.receive();
                    let more = match greeted {
                        true => more.await,
                        false => timeout(HELLO_DEADLINE, more)
                            .await
                            .map_err(|_| LinkError::Stuck)?,
                    };
                    let Some(bytes) = more? else { return Ok(None) };
                    self.decoder.feed(&bytes);
                }
            }
        }
    }
}

pub(super) async fn send(sender: &mut BulkSender, frame: Encoded) -> Result<(), LinkError> {
    let sent = timeout(SEND_DEADLINE, sender.send(&frame.head, &frame.body)).await;
    Ok(sent.map_err(|_| LinkError::Stuck)??)
}

/// Bytes that one permit of the shared memory stands for.
pub(crate) const MEMORY_UNIT: usize = 1024;
const HELLO_DEADLINE: Duration = Duration::from_secs(10);
const SEND_DEADLINE: Duration = Duration::from_secs(30);
const OPEN_DEADLINE: Duration = Duration::from_secs(10);
/// A stream without questions is closed after this long.
const REST_AFTER: Duration = Duration::from_secs(60);
/// Maximum queued requests. Beyond this the peer counts as stuck.
const OUTBOX_MAX: usize = 4096;
/// Maximum answers to one `Have` query. Each segment is reported once.
const HAVES_MAX: u32 = 1 << 16;
/// The shortest part of a manifest, except for its last. Tiny parts would pass for progress.
pub(super) const MANIFEST_PART_LEN_MIN: usize = 64 << 10;
const MANIFEST_PARTS_MAX: u32 = (MANIFEST_LEN_MAX / MANIFEST_PART_LEN_MIN) as u32;
/// Late answers tolerated in total, and per cancelled `Have` query.
const LATE_MAX: u64 = 1 << 20;
const DELTAS_LATE_MAX: u32 = 1024;
