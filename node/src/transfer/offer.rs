//! The server side of the exchange: sends requested chunks to peers.
//!
//! One task owns the [`Provider`], which schedules the responses. Streams exchange frames with that
//! task; lookups and reads run on blocking threads. Stored NARs are read ahead in large runs, and
//! NARs in flight chunk by chunk.
//!
//! Memory per peer is limited to [`QUEUE_MAX`] short frames plus the provider's allowance of unsent
//! data. A peer that does not read its answers loses its stream. No frames are accepted while
//! [`JOBS_MAX`] lookups and reads are in flight.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::bulk::BulkStream;
use attic_p2p::ids::{ClusterId, NodeId};
use attic_p2p::provider::{Action, Event, JobId, Provider, ProviderStats};
use attic_p2p::wire::{Frame, Object};
use attic_store::Store;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::task::AbortOnDropHandle;

use crate::sys::task::{Tasks, blocking, joined, spawn};
use crate::transfer::exchange::Exchange;
use crate::transfer::flight::Flights;
use crate::transfer::offer::serving::{Ahead, Done, Served, look_up};
use crate::transfer::offer::stream::StreamParts;

mod serving;
mod stream;

pub(crate) use stream::Pace;

/// Access control for peers.
pub(crate) trait Permission: Send + Sync + 'static {
    /// Called on a blocking thread, for every request.
    fn access(&self, peer: NodeId, object: &Object) -> Access;
}

/// A peer's access to an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// No access, not even to whether the object exists.
    Nothing,
    /// Only chunks in flight for the requested cache. Any stored copy came from other caches.
    Coming,
    /// All local chunks.
    Everything,
}

/// The dependencies of an offer.
pub(crate) struct OfferParts {
    pub(crate) cluster: ClusterId,
    pub(crate) store: Store,
    pub(crate) flights: Flights,
    /// Used to ban peers that violate the protocol.
    pub(crate) exchange: Exchange,
    pub(crate) permission: Arc<dyn Permission>,
    pub(crate) pace: Arc<Pace>,
    /// The receiving end of the flights' [`gains`](crate::transfer::flight::gains) channel.
    pub(crate) gained: mpsc::Receiver<Event>,
    /// The streams that peers open. Each replaces any earlier stream of the same peer.
    pub(crate) streams: mpsc::Receiver<BulkStream>,
}

/// The running chunk server. Stops when dropped.
pub(crate) struct Offer {
    stats: watch::Receiver<ProviderStats>,
    task: Tasks,
}

impl Offer {
    /// Starts the server in the current tokio runtime.
    pub(crate) fn start(parts: OfferParts) -> Offer {
        let (inbox, incoming) = mpsc::channel(INBOX_MAX);
        let (report, stats) = watch::channel(ProviderStats::default());
        let desk = Desk {
            parts,
            inbox,
            report,
            epoch: Instant::now(),
            provider: Provider::new(),
            askers: BTreeMap::new(),
            next_stream: 0,
            jobs: JoinSet::new(),
            threads: Arc::new(Semaphore::new(THREADS)),
            served: BTreeMap::new(),
            ready: VecDeque::new(),
            ahead: Ahead::default(),
        };
        let mut task = Tasks::default();
        task.spawn(desk.run(incoming));
        Offer { stats, task }
    }

    /// Load statistics, at most a second old.
    pub(crate) fn stats(&self) -> ProviderStats {
        *self.stats.borrow()
    }

    /// Closes all streams and waits for the task.
    pub(crate) async fn shutdown(self) {
        self.task.shutdown().await;
    }
}

/// A message from a stream to the server task.
pub(crate) enum Incoming {
    /// A frame was received or sent.
    Event(StreamId, Event),
    /// The stream ended.
    Over(StreamId),
}

/// Distinguishes successive streams of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StreamId {
    peer: NodeId,
    number: u64,
}

/// A peer's stream.
struct Asker {
    id: StreamId,
    queue: mpsc::Sender<Frame>,
    _task: AbortOnDropHandle<()>,
}

/// The state of the server task.
struct Desk {
    parts: OfferParts,
    inbox: mpsc::Sender<Incoming>,
    report: watch::Sender<ProviderStats>,
    epoch: Instant,
    provider: Provider,
    askers: BTreeMap<NodeId, Asker>,
    next_stream: u64,
    jobs: JoinSet<Done>,
    /// Limits the jobs running on blocking threads.
    threads: Arc<Semaphore>,
    /// Recently opened objects and their last use.
    served: BTreeMap<Object, (Served, Instant)>,
    /// Jobs completed without a thread and not yet reported to the provider.
    ready: VecDeque<Event>,
    ahead: Ahead,
}

impl Desk {
    async fn run(mut self, mut incoming: mpsc::Receiver<Incoming>) {
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                Some(stream) = self.parts.streams.recv() => self.open(stream),
                Some(came) = incoming.recv(), if self.jobs.len() < JOBS_MAX => self.take(came),
                Some(gained) = self.parts.gained.recv() => self.step(gained),
                Some(done) = self.jobs.join_next() => self.done(joined(done)),
                _ = tick.tick() => self.tick(),
            }
            while let Some(event) = self.ready.pop_front() {
                self.step(event);
            }
        }
    }

    fn take(&mut self, incoming: Incoming) {
        let is_open = |id: StreamId| self.askers.get(&id.peer).map(|asker| asker.id) == Some(id);
        match incoming {
            Incoming::Event(id, event) if is_open(id) => self.step(event),
            Incoming::Over(id) if is_open(id) => self.close(id.peer),
            Incoming::Event(..) | Incoming::Over(_) => {}
        }
    }

    fn open(&mut self, stream: BulkStream) {
        let (peer, number) = (stream.node(), self.next_stream);
        self.close(peer);
        self.next_stream += 1;
        let id = StreamId { peer, number };
        let (queue, frames) = mpsc::channel(QUEUE_MAX);
        let parts = StreamParts {
            id,
            cluster: self.parts.cluster,
            exchange: self.parts.exchange.clone(),
            pace: Arc::clone(&self.parts.pace),
            inbox: self.inbox.clone(),
        };
        let _task = AbortOnDropHandle::new(spawn(parts.serve(stream, frames)));
        self.askers.insert(peer, Asker { id, queue, _task });
    }

    /// Ends a peer's stream, if it has one.
    fn close(&mut self, peer: NodeId) {
        if self.askers.remove(&peer).is_some() {
            self.step(Event::Gone { peer });
        }
    }

    fn tick(&mut self) {
        self.step(Event::Tick);
        let kept_for = match is_near_cap(&self.parts.store) {
            true => KEPT_FOR_NEAR_CAP,
            false => KEPT_FOR,
        };
        self.served.retain(|_, (_, used)| used.elapsed() < kept_for);
        self.ahead.forget_old();
        self.report.send_replace(self.provider.stats());
    }

    /// Passes an event to the provider and performs the resulting actions.
    fn step(&mut self, event: Event) {
        for action in self.provider.handle(self.epoch.elapsed(), event) {
            match action {
                Action::LookUp { job, peer, object } => self.look_up(job, peer, object),
                Action::Read { job, object, chunk } => self.read(job, object, chunk),
                Action::Send { peer, frame } => self.send(peer, frame),
            }
        }
    }

    fn send(&mut self, peer: NodeId, frame: Frame) {
        let asker = self.askers.get(&peer);
        if asker.is_some_and(|asker| asker.queue.try_send(frame).is_err()) {
            tracing::debug!(%peer, "stream ended: the peer does not read");
            self.close(peer);
        }
    }

    fn look_up(&mut self, job: JobId, peer: NodeId, object: Object) {
        let known = self.served.get(&object).map(|(served, _)| served.clone());
        let store = self.parts.store.clone();
        let flights = self.parts.flights.clone();
        let permission = Arc::clone(&self.parts.permission);
        self.work(move || {
            let found = match permission.access(peer, &object) {
                Access::Nothing => return Done::Refused(job),
                Access::Coming => None,
                Access::Everything => look_up(&store, &object, known),
            };
            let found = found.or_else(|| flights.view(&object).map(Served::in_flight));
            flights.met(&object, peer);
            Done::LookUp(job, object, found)
        });
    }

    /// Reads a chunk: it may have been read ahead, or be about to be.
    fn read(&mut self, job: JobId, object: Object, chunk: u32) {
        let Some((served, used)) = self.served.get_mut(&object) else {
            return self.ready.push_back(Event::Read { job, bytes: None });
        };
        *used = Instant::now();
        if let bytes @ Some(_) = self.ahead.take(&object, chunk) {
            self.ready.push_back(Event::Read { job, bytes });
        } else if let Some(run) = self.ahead.request(job, object, chunk, served) {
            let served = served.clone();
            self.work(move || Done::Run(served.read(run)));
        }
    }

    /// Does something on a blocking thread, when one is free.
    fn work(&mut self, work: impl FnOnce() -> Done + Send + 'static) {
        let threads = Arc::clone(&self.threads);
        self.jobs.spawn(async move {
            // The semaphore is never closed.
            let _thread = threads.acquire_owned().await;
            blocking(work).await
        });
    }

    /// Caches an open object for later reads, evicting the least recently used.
    fn keep(&mut self, object: Object, served: Served) {
        self.served.insert(object, (served, Instant::now()));
        let len = |(served, _): &(Served, Instant)| served.holding.manifest.len();
        while self.served.len() > SERVED_MAX
            || self.served.len() > 1
                && self.served.values().map(len).sum::<usize>() > SERVED_LEN_MAX
        {
            let oldest = self.served.iter().min_by_key(|(_, (_, used))| *used);
            let oldest = *oldest.expect("there are several").0;
            self.served.remove(&oldest);
        }
    }

    fn done(&mut self, done: Done) {
        match done {
            Done::LookUp(job, object, Some(served)) => {
                let holding = served.holding.clone();
                self.keep(object, served);
                self.step(Event::Found { job, copy: holding });
            }
            Done::LookUp(job, _, None) => self.step(Event::Absent { job }),
            Done::Refused(job) => self.step(Event::Forbidden { job }),
            Done::Run(run) => {
                for (job, bytes) in self.ahead.finish(run) {
                    self.step(Event::Read { job, bytes });
                }
            }
        }
    }
}

/// Whether space is short enough to drop idle uploads before evicting paths.
pub(crate) fn is_near_cap(store: &Store) -> bool {
    bytes_above(store, SHORT_OF_SPACE_PERCENT) > 0
}

/// The bytes by which the store exceeds a share of its size cap.
pub(crate) fn bytes_above(store: &Store, percent: u64) -> u64 {
    let usage = store.usage();
    let mark = usage.size_cap.map_or(u64::MAX, |cap| cap / 100 * percent);
    (usage.pack_bytes + usage.derived_bytes).saturating_sub(mark)
}

/// Maximum messages queued for the task. Streams wait when the queue is full.
const INBOX_MAX: usize = 256;
/// Lookups and reads in flight at which input pauses.
const JOBS_MAX: usize = 512;
/// Maximum frames queued per stream, above the provider's allowance of unsent chunks. Overflow
/// closes the stream.
const QUEUE_MAX: usize = 64 << 10;
/// Maximum open NARs and total manifest bytes. A read of an evicted NAR is answered as not found,
/// and the peer retries.
const SERVED_MAX: usize = 256;
const SERVED_LEN_MAX: usize = 128 << 20;
/// Idle time after which a NAR is closed. Open NARs cannot be collected.
const KEPT_FOR: Duration = Duration::from_secs(30);
/// The idle time near the size cap, when writers may be waiting for space.
const KEPT_FOR_NEAR_CAP: Duration = Duration::from_secs(2);
/// Blocking threads at work for peers.
const THREADS: usize = 8;
const TICK: Duration = Duration::from_millis(250);
const SHORT_OF_SPACE_PERCENT: u64 = 75;
