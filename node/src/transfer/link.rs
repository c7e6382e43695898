//! A bulk stream carrying this node's requests to one peer.
//!
//! A link numbers its requests and routes each answer to the caller. It never retries: when it
//! ends, waiting callers receive [`Answer::Gone`] and retry on another link or peer.
//!
//! A peer cannot make a link buffer more than was requested. Unsolicited answers, excess answers
//! and bytes beyond its credit are [`Misdeed`]s and end the link. Credit is returned when a chunk's
//! [`Received`] is dropped, which bounds memory whatever the peer does. A link stops reading when
//! the memory budget shared by all links is exhausted.

use std::collections::BTreeMap;
use std::future::pending;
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

impl AskId {
    pub(crate) fn next() -> AskId {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        AskId(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

/// An answer, or a part of one.
#[derive(Debug)]
pub(crate) struct Heard {
    pub(crate) node: NodeId,
    pub(crate) ask: AskId,
    pub(crate) answer: Answer,
}

#[derive(Debug)]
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
#[derive(Debug)]
pub(crate) struct Received {
    bytes: Bytes,
    consumed: Arc<Consumed>,
    _memory: OwnedSemaphorePermit,
}

impl Received {
    pub(crate) fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// A frame read from the bucket, which needs no credit.
    pub(crate) fn of_bucket(bytes: Bytes, memory: OwnedSemaphorePermit) -> Received {
        Received {
            bytes,
            consumed: Arc::default(),
            _memory: memory,
        }
    }
}

impl Drop for Received {
    fn drop(&mut self) {
        self.consumed.add(self.bytes.len() as u64);
    }
}

/// Freed bytes whose credit has not been returned yet.
#[derive(Debug, Default)]
struct Consumed {
    bytes: AtomicU64,
    news: Notify,
}

impl Consumed {
    fn add(&self, bytes: u64) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.news.notify_one();
    }
}

/// A request in flight. Dropping it cancels the request; queued answers remain readable.
#[derive(Debug)]
pub(crate) struct Asked {
    id: AskId,
    of: AskedOf,
}

/// The source of the answers.
#[derive(Debug)]
enum AskedOf {
    Link(Arc<Link>, RequestNumber),
    Task(AbortHandle),
}

impl Asked {
    /// A question that a task answers.
    pub(crate) fn of_task(id: AskId, task: AbortHandle) -> Asked {
        Asked {
            id,
            of: AskedOf::Task(task),
        }
    }

    pub(crate) fn id(&self) -> AskId {
        self.id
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
pub(crate) type Listener = mpsc::Sender<Heard>;

/// A stream to one peer, open or being opened.
#[derive(Debug)]
pub(crate) struct Link {
    node: NodeId,
    outbox: mpsc::Sender<Encoded>,
    routes: Mutex<Routes>,
    consumed: Arc<Consumed>,
    /// Credit given since the stream opened.
    granted: AtomicU64,
    closing: Notify,
}

#[derive(Debug)]
struct Routes {
    open: BTreeMap<RequestNumber, Route>,
    next: RequestNumber,
    /// Answers still allowed for cancelled requests.
    late: u64,
    closed: bool,
    used: Instant,
}

#[derive(Debug)]
struct Route {
    listener: Listener,
    ask: AskId,
    expects: Expects,
    /// Answers that may still come.
    left: u32,
}

/// The kind of answer that a request accepts.
#[derive(Debug)]
enum Expects {
    Have,
    Manifest,
    Chunks(Vec<ChunkRange>),
}

/// The dependencies of a link.
pub(crate) struct LinkParts {
    pub(crate) network: Network,
    pub(crate) cluster: ClusterId,
    /// In units of [`MEMORY_UNIT`].
    pub(crate) memory: Arc<Semaphore>,
    /// Counts bytes of chunks.
    pub(crate) traffic: Arc<Traffic>,
}

/// Bytes of chunks, by peer, since the start.
#[derive(Default)]
pub(crate) struct Traffic {
    by_peer: Mutex<BTreeMap<NodeId, Moved>>,
}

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
        let by_peer = self.by_peer.lock();
        by_peer.get(node).copied().unwrap_or_default()
    }

    /// Totals over all peers.
    pub(crate) fn all(&self) -> Moved {
        let by_peer = self.by_peer.lock();
        let add = |sum: Moved, moved: &Moved| Moved {
            sent: sum.sent + moved.sent,
            received: sum.received + moved.received,
        };
        by_peer.values().fold(Moved::default(), add)
    }

    fn count(&self, node: NodeId, count: impl FnOnce(&mut Moved)) {
        let mut by_peer = self.by_peer.lock();
        if by_peer.len() < TRAFFIC_PEERS_MAX || by_peer.contains_key(&node) {
            count(by_peer.entry(node).or_default());
        }
    }
}

/// Peers whose bytes are counted.
const TRAFFIC_PEERS_MAX: usize = 4096;

/// The link accepts no more requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the stream has ended")]
pub(crate) struct Closed;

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
    Misdeed(#[from] Misdeed),
}

/// A protocol violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub(crate) enum Misdeed {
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
    pub(crate) fn new(node: NodeId) -> (Arc<Link>, mpsc::Receiver<Encoded>) {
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
            outbox,
            routes: Mutex::new(routes),
            consumed: Arc::default(),
            granted: AtomicU64::new(CREDIT_WINDOW.into()),
            closing: Notify::new(),
        };
        (Arc::new(link), queue)
    }

    /// Sends a request. Answers go to `listener`. Never blocks.
    ///
    /// **Errors**: the link is closed, or closes now because its send queue is full.
    pub(crate) fn ask(
        self: &Arc<Link>,
        question: Question,
        listener: &Listener,
    ) -> Result<Asked, Closed> {
        let (expects, left) = expectation(&question);
        let id = AskId::next();
        let mut routes = self.routes.lock();
        if routes.closed {
            return Err(Closed);
        }
        let number = routes.free_number();
        let route = Route {
            listener: listener.clone(),
            ask: id,
            expects,
            left,
        };
        let frame = frame(number, question).encode();
        if self.outbox.try_send(frame).is_err() {
            routes.closed = true;
            self.closing.notify_one();
            return Err(Closed);
        }
        routes.open.insert(number, route);
        routes.used = Instant::now();
        drop(routes);
        let link = Arc::clone(self);
        let of = AskedOf::Link(link, number);
        Ok(Asked { id, of })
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
    pub(crate) async fn run(
        &self,
        parts: &LinkParts,
        queue: mpsc::Receiver<Encoded>,
    ) -> Result<(), LinkError> {
        let outcome = tokio::select! {
            outcome = self.converse(parts, queue) => outcome,
            () = self.rest() => Ok(()),
            () = self.closing.notified() => Err(LinkError::Stuck),
        };
        let waiting = {
            let mut routes = self.routes.lock();
            routes.closed = true;
            std::mem::take(&mut routes.open)
        };
        for route in waiting.into_values() {
            let heard = self.heard(route.ask, Answer::Gone);
            let _ = route.listener.send(heard).await;
        }
        outcome
    }

    async fn converse(
        &self,
        parts: &LinkParts,
        queue: mpsc::Receiver<Encoded>,
    ) -> Result<(), LinkError> {
        let opening = timeout(OPEN_DEADLINE, parts.network.open_bulk(self.node));
        let stream = opening.await.map_err(|_| LinkError::OpenDeadline)??;
        let (sender, receiver) = stream.split();
        tokio::select! {
            outcome = self.write(sender, queue, parts.cluster) => outcome,
            outcome = self.read(receiver, parts) => outcome,
        }
    }

    /// Sends questions and credit until the stream fails.
    async fn write(
        &self,
        mut sender: BulkSender,
        mut queue: mpsc::Receiver<Encoded>,
        cluster: ClusterId,
    ) -> Result<(), LinkError> {
        send(&mut sender, greeting(cluster).encode()).await?;
        let mut meter = CreditMeter::default();
        loop {
            let frame = tokio::select! {
                frame = queue.recv() => match frame {
                    Some(frame) => frame,
                    // The link is in use as long as this runs, and holds the other end.
                    None => return pending().await,
                },
                () = self.consumed.news.notified() => {
                    let bytes = self.consumed.bytes.swap(0, Ordering::Relaxed);
                    match meter.consumed(u32::try_from(bytes).unwrap_or(u32::MAX)) {
                        None => continue,
                        Some(bytes) => {
                            // Count the credit before the peer can use it.
                            self.granted.fetch_add(bytes.into(), Ordering::Relaxed);
                            Frame::Credit { bytes }.encode()
                        }
                    }
                }
            };
            send(&mut sender, frame).await?;
        }
    }

    /// Takes answers until the stream fails.
    async fn read(&self, receiver: BulkReceiver, parts: &LinkParts) -> Result<(), LinkError> {
        let (mut frames, mut received) = (FrameReader::new(receiver, parts.cluster), 0);
        while let Some(frame) = frames.next().await? {
            self.take(frame, &mut received, parts).await?;
        }
        Err(LinkError::Ended)
    }

    /// Routes an answer to its caller.
    async fn take(
        &self,
        frame: Frame,
        received: &mut u64,
        parts: &LinkParts,
    ) -> Result<(), LinkError> {
        let Some((number, said, over)) = said(frame) else {
            return Ok(());
        };
        if let Said::Chunk { bytes, .. } = &said {
            *received += bytes.len() as u64;
            if *received > self.granted.load(Ordering::Relaxed) {
                return Err(Misdeed::Overrun.into());
            }
            parts.traffic.received(self.node, bytes.len() as u64);
        }
        let Some((listener, ask)) = self.routes.lock().route(number, &said, over)? else {
            if let Said::Chunk { bytes, .. } = &said {
                self.consumed.add(bytes.len() as u64);
            }
            return Ok(());
        };
        let answer = match said {
            Said::Other(answer) => answer,
            Said::Chunk { chunk, bytes } => {
                let units = (bytes.len() / MEMORY_UNIT + 1) as u32;
                let memory = Arc::clone(&parts.memory).acquire_many_owned(units).await;
                let received = Received {
                    bytes,
                    consumed: Arc::clone(&self.consumed),
                    _memory: memory.map_err(|_| LinkError::Ended)?,
                };
                Answer::Chunk {
                    chunk,
                    bytes: received,
                }
            }
        };
        // A caller that stopped listening has dropped its `Asked` or is about to.
        let _ = listener.send(self.heard(ask, answer)).await;
        Ok(())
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
        let late = match route.expects {
            Expects::Have => DELTAS_LATE_MAX,
            Expects::Manifest | Expects::Chunks(_) => route.left,
        };
        routes.late = (routes.late + u64::from(late)).min(LATE_MAX);
        routes.used = Instant::now();
        let cancel = Frame::Cancel { req: number }.encode();
        if !routes.closed && self.outbox.try_send(cancel).is_err() {
            self.closing.notify_one();
        }
    }

    fn heard(&self, ask: AskId, answer: Answer) -> Heard {
        let node = self.node;
        Heard { node, ask, answer }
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
        said: &Said,
        over: bool,
    ) -> Result<Option<(Listener, AskId)>, Misdeed> {
        self.used = Instant::now();
        let Some(route) = self.open.get_mut(&number) else {
            self.late = self.late.checked_sub(1).ok_or(Misdeed::Unasked)?;
            return Ok(None);
        };
        if !route.expects.fits(said) || route.left == 0 {
            return Err(Misdeed::Unasked);
        }
        route.left -= 1;
        let to = (route.listener.clone(), route.ask);
        let all_chunks = matches!(route.expects, Expects::Chunks(_)) && route.left == 0;
        if over || all_chunks {
            self.open.remove(&number);
        }
        Ok(Some(to))
    }
}

/// A response frame for which no memory is reserved yet.
enum Said {
    Chunk { chunk: u32, bytes: Bytes },
    Other(Answer),
}

/// Splits a response into request number, content and whether it is final. `None` for request
/// frames, which are ignored.
fn said(frame: Frame) -> Option<(RequestNumber, Said, bool)> {
    Some(match frame {
        Frame::Have { req, have } => (req, Said::Other(Answer::Have(have)), false),
        Frame::HaveDelta { req, segments } => (req, Said::Other(Answer::Gained(segments)), false),
        Frame::Others { req, nodes } => (req, Said::Other(Answer::Others(nodes)), false),
        Frame::Data {
            req,
            chunk,
            last,
            bytes,
        } => (req, Said::Chunk { chunk, bytes }, last),
        Frame::Busy { req, retry } => (req, Said::Other(Answer::Busy(retry)), true),
        Frame::NotFound { req, chunk } => {
            (req, Said::Other(Answer::NotFound(chunk)), chunk.is_none())
        }
        Frame::Error { req, .. } => (req, Said::Other(Answer::Error), true),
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
            (req, Said::Other(part), last)
        }
        Frame::Hello(_)
        | Frame::HaveQuery { .. }
        | Frame::Get { .. }
        | Frame::GetMany { .. }
        | Frame::Cancel { .. }
        | Frame::Credit { .. }
        | Frame::ManifestQuery { .. } => return None,
    })
}

impl Expects {
    fn fits(&self, said: &Said) -> bool {
        let asked = |chunk: u32| match self {
            Expects::Chunks(ranges) => ranges
                .iter()
                .any(|range| chunk >= range.first && chunk - range.first < range.count),
            Expects::Have | Expects::Manifest => false,
        };
        match said {
            Said::Chunk { chunk, .. } => asked(*chunk),
            Said::Other(Answer::NotFound(Some(chunk))) => asked(*chunk),
            Said::Other(Answer::Have(_) | Answer::Gained(_) | Answer::Others(_)) => {
                matches!(self, Expects::Have)
            }
            Said::Other(Answer::Manifest { .. }) => matches!(self, Expects::Manifest),
            Said::Other(
                Answer::Busy(_)
                | Answer::NotFound(None)
                | Answer::Error
                | Answer::Chunk { .. }
                | Answer::Gone,
            ) => true,
        }
    }
}

/// The kind and maximum number of answers to a request.
fn expectation(question: &Question) -> (Expects, u32) {
    match question {
        Question::Have(_) => (Expects::Have, HAVES_MAX),
        Question::Manifest(_) => (Expects::Manifest, MANIFEST_PARTS_MAX),
        Question::Chunks { ranges, .. } => {
            let count = ranges
                .iter()
                .fold(0u32, |sum, range| sum.saturating_add(range.count));
            (Expects::Chunks(ranges.clone()), count)
        }
    }
}

fn frame(req: RequestNumber, question: Question) -> Frame {
    match question {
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
            match (self.decoder.next().map_err(Misdeed::Wire)?, self.greeted) {
                (Some(Frame::Hello(hello)), false) if hello.protocol >= PROTOCOL => {
                    if hello.cluster != self.cluster {
                        return Err(Misdeed::Cluster.into());
                    }
                    self.greeted = true;
                }
                (Some(Frame::Hello(_)), _) | (Some(_), false) => {
                    return Err(Misdeed::Greeting.into());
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

async fn send(sender: &mut BulkSender, frame: Encoded) -> Result<(), LinkError> {
    let sent = timeout(SEND_DEADLINE, sender.send(&frame.head, &frame.body)).await;
    Ok(sent.map_err(|_| LinkError::Stuck)??)
}

/// Bytes that one permit of the shared memory stands for.
pub(crate) const MEMORY_UNIT: usize = 1024;
/// Timeout for the first frame of a stream.
pub(crate) const HELLO_DEADLINE: Duration = Duration::from_secs(10);
/// Timeout for sending a frame.
pub(crate) const SEND_DEADLINE: Duration = Duration::from_secs(30);
const OPEN_DEADLINE: Duration = Duration::from_secs(10);
/// A stream without questions is closed after this long.
const REST_AFTER: Duration = Duration::from_secs(60);
/// Maximum queued requests. Beyond this the peer counts as stuck.
const OUTBOX_MAX: usize = 4096;
/// Maximum answers to one `Have` query. Each segment is reported once.
const HAVES_MAX: u32 = 1 << 16;
/// A manifest comes in parts of 64 KiB or more.
const MANIFEST_PARTS_MAX: u32 = (MANIFEST_LEN_MAX >> 16) as u32;
/// Late answers tolerated in total, and per cancelled `Have` query.
const LATE_MAX: u64 = 1 << 20;
const DELTAS_LATE_MAX: u32 = 1024;
