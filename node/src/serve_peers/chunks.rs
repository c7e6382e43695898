//! Sends the chunks of NARs that peers request, as deltas if the peer offers a base.
//!
//! One task owns the [`ProviderScheduler`], which does no I/O and decides what to look up, read and send. Each peer's
//! `stream` exchanges protocol frames with that task, and `reads` run on blocking threads. NARs in the store or the S3
//! bucket are read ahead in runs of chunks. A NAR that this node is still downloading is read chunk by chunk.
//!
//! The memory for each peer is limited to [`QUEUE_MAX`] short frames plus the scheduler's allowance of unsent data. A
//! peer that does not read its replies loses its stream. No frames are accepted while [`TASKS_MAX`] lookups and reads
//! are in flight.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::bulk::BulkStream;
use attic_p2p::ids::{CacheId, ClusterId, NodeId};
use attic_p2p::provider::{
    DeltaOffer, ProviderAction, ProviderEvent, ProviderScheduler, ProviderStats, ProviderTaskId,
};
use attic_p2p::wire::{ChunkedNarId, Frame};
use attic_store::Store;
use bytes::Bytes;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::cluster::exchange::ChunkExchange;
use crate::cluster::provenance::{PeerAccessControl, PeerChunkAccess};
use crate::cluster::tasks::ClusterTasks;
use crate::fetch::download::Downloads;
use crate::fetch::download::spec::DownloadKey;
use crate::serve_peers::bucket::BucketNarOffers;
use crate::serve_peers::chunks::reads::{
    OpenNar, ReadAheadCache, ServerTaskResult, decompress_chunk, look_up, run_on_thread,
};
use crate::serve_peers::chunks::stream::{StreamId, StreamMessage, StreamTask};
use crate::serve_peers::deltas::DeltaEncoder;
use crate::sys::clock::until_next_second;
use crate::sys::task::{joined, spawn};

mod reads;
mod stream;

pub(crate) struct ChunkServerParts {
    pub(crate) cluster: ClusterId,
    pub(crate) store: Store,
    pub(crate) downloads: Arc<Downloads>,
    pub(crate) bucket: Option<Arc<BucketNarOffers>>,
    /// The state that all transfers share: the upload rate limit, the traffic counters and the bans.
    pub(crate) exchange: ChunkExchange,
    pub(crate) permission: Arc<dyn PeerAccessControl>,
    pub(crate) deltas: Arc<DeltaEncoder>,
    /// Reports when this node starts a download or gains chunks of it, so that the scheduler can tell waiting peers.
    pub(crate) gained: mpsc::Receiver<ProviderEvent>,
    /// The streams that peers open. Each replaces any earlier stream of the same peer.
    pub(crate) streams: mpsc::Receiver<BulkStream>,
}

/// The handle to the running chunk server. The node starts one when it enters its cluster.
pub(crate) struct ChunkServerHandle {
    stats: watch::Receiver<ProviderStats>,
}

impl ChunkServerHandle {
    /// Starts the server, which ends with `tasks`.
    pub(crate) fn start(tasks: &ClusterTasks, parts: ChunkServerParts) -> Self {
        let (inbox, incoming) = mpsc::channel(INBOX_MAX);
        let (report, stats) = watch::channel(ProviderStats::default());
        let server = ChunkServer {
            parts,
            inbox,
            report,
            epoch: Instant::now(),
            scheduler: ProviderScheduler::default(),
            clients: BTreeMap::new(),
            next_stream: 0,
            tasks: JoinSet::new(),
            threads: Arc::new(Semaphore::new(THREADS)),
            open_nars: BTreeMap::new(),
            ready: VecDeque::new(),
            read_ahead: ReadAheadCache::default(),
            offers: BTreeMap::new(),
        };
        tasks.spawn_once("chunk server", server.run(incoming));
        Self { stats }
    }

    /// Returns the load statistics, which are at most a second old.
    pub(crate) fn stats(&self) -> ProviderStats {
        *self.stats.borrow()
    }
}

/// The queue of outgoing frames and the task of one peer's stream. Dropping it ends the stream.
struct PeerStream {
    id: StreamId,
    queue: mpsc::Sender<Frame>,
    _task: AbortOnDropHandle<()>,
}

struct ChunkServer {
    parts: ChunkServerParts,
    inbox: mpsc::Sender<StreamMessage>,
    report: watch::Sender<ProviderStats>,
    epoch: Instant,
    scheduler: ProviderScheduler,
    clients: BTreeMap<NodeId, PeerStream>,
    next_stream: u64,
    tasks: JoinSet<ServerTaskResult>,
    threads: Arc<Semaphore>,
    /// The recently opened NARs, each with the time of its last use.
    open_nars: BTreeMap<ChunkedNarId, (OpenNar, Instant)>,
    /// The results of reads that the scheduler has not been given yet.
    ready: VecDeque<ProviderEvent>,
    read_ahead: ReadAheadCache,
    /// The reads whose chunk may be sent as a delta.
    offers: BTreeMap<ProviderTaskId, (CacheId, DeltaOffer)>,
}

impl ChunkServer {
    async fn run(mut self, mut incoming: mpsc::Receiver<StreamMessage>) {
        let mut tick = pin!(sleep(TICK));
        loop {
            tokio::select! {
                Some(stream) = self.parts.streams.recv() => self.open_stream(stream),
                Some(message) = incoming.recv(), if self.tasks.len() < TASKS_MAX => self.on_message(message),
                Some(gained) = self.parts.gained.recv() => self.step(gained),
                Some(done) = self.tasks.join_next() => self.on_task_done(joined(done)),
                () = &mut tick => {
                    self.tick();
                    // An idle server ticks together with the node's other timers, so the processor wakes once.
                    let pause = if self.open_nars.is_empty() { until_next_second() } else { TICK };
                    tick.set(sleep(pause));
                }
            }
            while let Some(event) = self.ready.pop_front() {
                self.step(event);
            }
        }
    }

    fn on_message(&mut self, message: StreamMessage) {
        let is_open = |id: StreamId| self.clients.get(&id.peer).map(|client| client.id) == Some(id);
        match message {
            StreamMessage::Event(id, event) if is_open(id) => self.step(event),
            StreamMessage::Ended(id) if is_open(id) => self.close_stream(id.peer),
            StreamMessage::Event(..) | StreamMessage::Ended(_) => {}
        }
    }

    fn open_stream(&mut self, stream: BulkStream) {
        let peer = stream.node();
        let number = self.next_stream;
        self.close_stream(peer);
        self.next_stream += 1;
        let id = StreamId { peer, number };
        let (queue, frames) = mpsc::channel(QUEUE_MAX);
        let task = StreamTask {
            id,
            cluster: self.parts.cluster,
            exchange: self.parts.exchange.clone(),
            inbox: self.inbox.clone(),
        };
        let _task = AbortOnDropHandle::new(spawn(task.serve(stream, frames)));
        self.clients.insert(peer, PeerStream { id, queue, _task });
    }

    fn close_stream(&mut self, peer: NodeId) {
        if self.clients.remove(&peer).is_some() {
            self.step(ProviderEvent::PeerGone { peer });
        }
    }

    fn tick(&mut self) {
        self.step(ProviderEvent::Tick);
        self.open_nars.retain(|object, (_, used)| {
            used.elapsed() < OPEN_IDLE_MAX || self.scheduler.is_sending(object)
        });
        self.read_ahead.forget_old();
        self.parts.deltas.close_idle();
        self.report.send_replace(self.scheduler.stats());
    }

    fn step(&mut self, event: ProviderEvent) {
        for action in self.scheduler.handle(self.epoch.elapsed(), event) {
            match action {
                ProviderAction::LookUp { task, peer, object } => self.look_up(task, peer, object),
                ProviderAction::Read {
                    task,
                    object,
                    chunk,
                    offer,
                } => {
                    if let Some(offer) = offer {
                        self.offers.insert(task, (object.cache, offer));
                    }
                    self.read(task, object, chunk);
                }
                ProviderAction::Send { peer, frame } => self.send(peer, frame),
            }
        }
    }

    fn send(&mut self, peer: NodeId, frame: Frame) {
        let client = self.clients.get(&peer);
        if client.is_some_and(|client| client.queue.try_send(frame).is_err()) {
            tracing::debug!(%peer, "stream ended: the peer does not read");
            self.close_stream(peer);
        }
    }

    /// Checks the peer's rights, and looks for the object in the store, the bucket and the downloads, in this order.
    fn look_up(&mut self, task: ProviderTaskId, peer: NodeId, object: ChunkedNarId) {
        let known = self.open_nars.get(&object).map(|(nar, _)| nar.clone());
        let store = self.parts.store.clone();
        let downloads = Arc::clone(&self.parts.downloads);
        let permission = Arc::clone(&self.parts.permission);
        let bucket = self.parts.bucket.clone();
        let threads = Arc::clone(&self.threads);
        self.tasks.spawn(async move {
            let open = known.clone();
            let stored = run_on_thread(&threads, move || match permission.access(peer, &object) {
                PeerChunkAccess::Denied => None,
                // `None` is a refusal, and `Some(None)` a miss. Here a stored copy is another cache's, so it is hidden.
                PeerChunkAccess::DownloadsOnly => Some(None),
                PeerChunkAccess::Full => Some(look_up(&store, &object, open)),
            });
            let Some(mut found) = stored.await else {
                return ServerTaskResult::Refused(task);
            };
            if found.is_none()
                && let Some(source) = bucket.and_then(|bucket| bucket.offered_source(object))
            {
                found = OpenNar::from_bucket(source, object, known).await;
            }
            let download = downloads.find(&DownloadKey::from_object(&object));
            if let Some(download) = &download {
                // The peer fetches the same NAR, so our own download may get chunks from it.
                download.add_requester(peer);
            }
            let found = found.or_else(|| OpenNar::from_download(download?));
            ServerTaskResult::LookUp(task, object, found)
        });
    }

    /// Reads a chunk, unless it has been read ahead or is being read already.
    fn read(&mut self, task: ProviderTaskId, object: ChunkedNarId, chunk: u32) {
        let Some((nar, used)) = self.open_nars.get_mut(&object) else {
            return self.finish_read(task, None);
        };
        *used = Instant::now();
        if let bytes @ Some(_) = self.read_ahead.find(&object, chunk) {
            self.finish_read(task, bytes);
        } else if let Some(run) = self.read_ahead.request(task, object, chunk, nar) {
            let nar = nar.clone();
            let threads = Arc::clone(&self.threads);
            self.tasks
                .spawn(async move { ServerTaskResult::Run(nar.read(run, &threads).await) });
        }
    }

    /// Completes a read with the chunk's zstd-compressed `bytes`, or with a delta if the peer accepts one.
    fn finish_read(&mut self, task: ProviderTaskId, bytes: Option<Bytes>) {
        let offered = self.offers.remove(&task);
        let (Some((cache, offer)), Some(frame)) = (offered, bytes.clone()) else {
            self.ready.push_back(ProviderEvent::Read { task, bytes });
            return;
        };
        let deltas = Arc::clone(&self.parts.deltas);
        self.tasks.spawn(async move {
            let delta = deltas.encode(cache, offer, frame.len(), move || decompress_chunk(&frame));
            match delta.await {
                Ok(Some(bytes)) => ServerTaskResult::Encoded(ProviderEvent::Delta { task, bytes }),
                Ok(None) | Err(_) => ServerTaskResult::Encoded(ProviderEvent::Read { task, bytes }),
            }
        });
    }

    /// Caches an open object for later reads. If too many are open, the idle ones are closed.
    fn keep_open(&mut self, object: ChunkedNarId, nar: OpenNar) {
        let previous = self.open_nars.insert(object, (nar, Instant::now()));
        if previous.is_some() {
            return;
        }
        let len = |(nar, _): &(OpenNar, Instant)| nar.local_copy.manifest.len();
        if self.open_nars.len() > OPEN_NARS_MAX
            || self.open_nars.values().map(len).sum::<usize>() > OPEN_MANIFESTS_LEN_MAX
        {
            self.open_nars
                .retain(|other, _| *other == object || self.scheduler.is_sending(other));
        }
    }

    fn on_task_done(&mut self, result: ServerTaskResult) {
        match result {
            ServerTaskResult::LookUp(task, object, Some(nar)) => {
                let copy = nar.local_copy.clone();
                self.keep_open(object, nar);
                self.step(ProviderEvent::Found { task, copy });
            }
            ServerTaskResult::LookUp(task, _, None) => self.step(ProviderEvent::Absent { task }),
            ServerTaskResult::Refused(task) => self.step(ProviderEvent::Forbidden { task }),
            ServerTaskResult::Run(run) => {
                for (task, bytes) in self.read_ahead.finish(run) {
                    self.finish_read(task, bytes);
                }
            }
            ServerTaskResult::Encoded(event) => self.step(event),
        }
    }
}

/// Limits the messages that are queued for the server task. Streams wait when the queue is full.
const INBOX_MAX: usize = 256;
const TASKS_MAX: usize = 512;
/// A stream with more queued frames is closed. The limit is above the scheduler's allowance of unsent chunks.
const QUEUE_MAX: usize = 64 << 10;
/// These limit the open NARs and the total bytes of their manifests. A NAR with queued requests stays open beyond the
/// limits, because its peer would otherwise consider it lost.
const OPEN_NARS_MAX: usize = 256;
const OPEN_MANIFESTS_LEN_MAX: usize = 128 << 20;
/// An idle NAR is closed after this time. The time is short, because an open NAR cannot be garbage-collected.
const OPEN_IDLE_MAX: Duration = Duration::from_secs(2);
/// At most this many blocking threads work for peers.
const THREADS: usize = 8;
const TICK: Duration = Duration::from_millis(250);
