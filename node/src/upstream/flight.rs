//! NAR downloads from upstreams: one per NAR, shared by all waiting clients.
//!
//! A flight imports the NAR and reports each stored chunk. Each reader holds a [`Follower`] and
//! reads chunks as they arrive ([`PullReader`](super::body::PullReader)). The data is unverified
//! until the whole NAR is hashed, so the last chunk is withheld until then. If the NAR matches its
//! narinfo, the requested paths are published and the flight has *landed*. Peers are trusted less
//! than upstreams: no bytes from a peer reach a client before the whole NAR is verified.
//!
//! Followers leave independently. A flight without followers continues for [`LINGER`], so a
//! disconnected client can resume, and is then cancelled to save bandwidth.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use attic_store::{ChunkId, ImportError, Lease, NarHash, PathInfo, StoreError};
use parking_lot::Mutex;
use thiserror::Error;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use crate::caches::Cache;
use crate::caches::publish::Arrival;
use crate::caches::publish_error::PublishError;
use crate::sys::log::chain;
use crate::sys::task::{Tasks, blocking};
use crate::upstream::source::{NarSource, Progress};
use crate::upstream::{Found, Inner, Upstreams};

/// Most concurrent flights, including queued ones. Further requests are refused.
const FLIGHTS_MAX: usize = 256;
/// Most paths that one flight publishes.
const WISHES_MAX: usize = 64;
/// A flight without followers ends after this long.
const LINGER: Duration = Duration::from_secs(10);
/// NAR bytes reported per call of `landed_from`.
const LANDED_LEN: u64 = 8 << 20;
/// During shutdown, a flight that stalls this long is cancelled.
const STALLED_MAX: Duration = Duration::from_secs(2);

/// All flights of a node.
#[derive(Default)]
pub(super) struct Flights {
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    flights: BTreeMap<NarHash, Arc<Shared>>,
    tasks: Tasks,
    closed: bool,
}

/// One flight.
pub(super) struct Shared {
    pub(super) nar: NarHash,
    /// Bytes of the NAR.
    pub(super) size: u64,
    /// Protects the stored chunks while the flight is referenced.
    lease: Lease,
    landed: Mutex<Vec<Landed>>,
    progress: Arc<Progress>,
    /// Marked as changed whenever a chunk has landed.
    stage: watch::Sender<Stage>,
    followers: watch::Sender<usize>,
    /// Followers that are clients of this node.
    clients: AtomicUsize,
    wishes: Mutex<Vec<(Arc<Cache>, PathInfo)>>,
}

/// A chunk that is stored.
#[derive(Clone, Copy, Debug)]
pub(super) struct Landed {
    pub(super) chunk: ChunkId,
    /// The chunk's byte range in the NAR.
    pub(super) begin: u64,
    pub(super) end: u64,
}

/// The state of a flight.
#[derive(Clone, Debug)]
pub(super) enum Stage {
    Flying,
    /// The NAR is in the store.
    Landed,
    Failed(PullError),
}

/// Why a NAR could not be fetched.
#[derive(Clone, Debug, Error)]
pub(crate) enum PullError {
    #[error("no upstream delivered the NAR: {0}")]
    Unavailable(Box<str>),
    #[error("the download is not the NAR that was announced")]
    WrongNar,
    /// No data arrived in time; the flight continues.
    #[error("the NAR did not arrive in time")]
    Late,
    /// The node is stopping, or all followers left.
    #[error("the download was ended")]
    Ended,
    /// A chunk was lost after it was stored.
    #[error("chunk {0} is lost")]
    Lost(ChunkId),
    #[error("store")]
    Store(#[source] Arc<ImportError>),
}

impl From<StoreError> for PullError {
    fn from(error: StoreError) -> PullError {
        PullError::Store(Arc::new(error.into()))
    }
}

impl Upstreams {
    /// Starts or joins the fetch of a NAR that is not stored. The path is published on completion.
    /// `None` while the node stops, or beyond [`FLIGHTS_MAX`].
    pub(crate) fn fetch(&self, cache: &Arc<Cache>, found: Arc<Found>) -> Option<Follower> {
        let inner = &self.inner;
        let mut table = inner.flights.table.lock();
        if table.closed {
            return None;
        }
        if let Some(flight) = table.flights.get(&found.info.nar_hash) {
            flight.wish(cache, &found.info);
            return Some(Follower::new(Arc::clone(flight)));
        }
        if table.flights.len() >= FLIGHTS_MAX {
            return None;
        }
        let flight = Arc::new(Shared {
            nar: found.info.nar_hash,
            size: found.info.nar_size,
            lease: inner.publisher.store.lease(),
            landed: Mutex::default(),
            progress: Arc::default(),
            stage: watch::Sender::new(Stage::Flying),
            followers: watch::Sender::new(0),
            clients: AtomicUsize::new(0),
            wishes: Mutex::default(),
        });
        flight.wish(cache, &found.info);
        let follower = Follower::new(Arc::clone(&flight));
        table.flights.insert(flight.nar, Arc::clone(&flight));
        let wanted = (Arc::clone(cache), found);
        table.tasks.spawn(run(Arc::clone(inner), flight, wanted));
        Some(follower)
    }

    /// Joins the flight of a NAR, if there is one.
    pub(crate) fn join(&self, nar: &NarHash) -> Option<Follower> {
        let table = self.inner.flights.table.lock();
        table.flights.get(nar).cloned().map(Follower::new)
    }
}

impl Flights {
    /// Total size of the NARs in flight; `None` if `nar` is one of them.
    pub(super) fn others_len(&self, nar: &NarHash) -> Option<u64> {
        let table = self.table.lock();
        let lens = table.flights.values().map(|flight| flight.size);
        let sum = lens.fold(0, u64::saturating_add);
        (!table.flights.contains_key(nar)).then_some(sum)
    }

    /// Starts another task that [`Flights::finish`] waits for; false after that.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> bool {
        let mut table = self.table.lock();
        if !table.closed {
            table.tasks.spawn(task);
        }
        !table.closed
    }

    /// Refuses new flights and waits for the running ones, which must already be stopping.
    pub(super) async fn finish(&self) {
        let mut tasks = {
            let mut table = self.table.lock();
            table.closed = true;
            std::mem::take(&mut table.tasks)
        };
        tasks.wait().await;
    }

    /// Removes a flight if it has no followers. Returns whether it did.
    fn remove_unfollowed(&self, flight: &Shared) -> bool {
        let mut table = self.table.lock();
        let unfollowed = *flight.followers.borrow() == 0;
        if unfollowed {
            table.flights.remove(&flight.nar);
        }
        unfollowed
    }

    /// Removes a finished flight, unless another replaced it.
    fn remove(&self, flight: &Arc<Shared>) {
        let mut table = self.table.lock();
        let here = table.flights.get(&flight.nar);
        if here.is_some_and(|here| Arc::ptr_eq(here, flight)) {
            table.flights.remove(&flight.nar);
        }
    }
}

/// Runs a flight to completion.
async fn run(inner: Arc<Inner>, flight: Arc<Shared>, wanted: (Arc<Cache>, Arc<Found>)) {
    // Pumps of abandoned downloads end with the flight.
    let _cancel = flight.progress.stop.clone().drop_guard();
    let mut work = Box::pin(work(&inner, &flight, wanted));
    let unwanted = async {
        tokio::select! {
            () = flight.abandoned(&inner.flights) => {}
            () = stalled(&inner, &flight.progress.received) => {}
            () = inner.stop.cancelled() => {}
        }
    };
    let outcome = tokio::select! {
        outcome = &mut work => {
            if let Err(PullError::WrongNar | PullError::Unavailable(_)) = &outcome {
                for (cache, info) in &*flight.wishes.lock() {
                    inner.forget(cache, info);
                }
            }
            outcome
        }
        () = unwanted => {
            flight.progress.stop.cancel();
            // The thread that imports must not be left behind: it holds the store.
            work.await.map_err(|_| PullError::Ended)
        }
    };
    inner.flights.remove(&flight);
    if let Err(error) = &outcome {
        tracing::info!(nar = %flight.nar, cause = chain(error), "NAR unavailable from upstreams");
    }
    let stage = outcome.map_or_else(Stage::Failed, |()| Stage::Landed);
    flight.stage.send_replace(stage);
}

/// Waits until the node stops and then nothing is received for [`STALLED_MAX`], or up to twice that.
async fn stalled(inner: &Inner, received: &AtomicU64) {
    inner.closing.cancelled().await;
    loop {
        let before = received.load(Ordering::Relaxed);
        sleep(STALLED_MAX).await;
        if received.load(Ordering::Relaxed) == before {
            return;
        }
    }
}

/// Waits for a permit and imports the NAR. Must not be dropped once the import has begun.
async fn work(
    inner: &Arc<Inner>,
    flight: &Arc<Shared>,
    (cache, found): (Arc<Cache>, Arc<Found>),
) -> Result<(), PullError> {
    let (looking, wanted) = (Arc::clone(inner), Arc::clone(&found));
    let delegates = blocking(move || looking.delegates(&cache, &wanted)).await;
    let is_first_here = delegates.is_empty();
    let turns = match is_first_here {
        true => &inner.downloads,
        false => &inner.shares,
    };
    let turn = flight.progress.turn(turns).await.ok_or(PullError::Ended)?;
    let (turn, share) = match is_first_here {
        true => (Some(turn), None),
        false => (None, Some(turn)),
    };
    let source = NarSource::new(inner, found, &flight.progress, delegates, turn);
    let (inner, flight) = (Arc::clone(inner), Arc::clone(flight));
    let imported = blocking(move || flight.import(&inner, source)).await;
    drop(share);
    imported
}

impl Shared {
    /// Blocks until the NAR is stored and published, or the fetch fails.
    fn import(&self, inner: &Inner, mut source: NarSource) -> Result<(), PullError> {
        loop {
            match self.try_to_import(inner, &mut source) {
                Err(PullError::WrongNar | PullError::Unavailable(_)) if source.begin_again() => {
                    // No follower has read these chunks.
                    self.landed.lock().clear();
                    self.progress.guarded.store(false, Ordering::Release);
                }
                outcome => break outcome?,
            }
        }
        source.check_file();
        if let Some(fault) = source.fault.as_deref() {
            tracing::info!(nar = %self.nar, fault, "NAR taken from elsewhere");
        }
        let is_shared = source.came_from_peer();
        for (cache, info) in std::mem::take(&mut *self.wishes.lock()) {
            if !(is_shared && keep_announced(inner, &cache, &info)) {
                publish(inner, &cache, info);
            }
        }
        Ok(())
    }

    fn try_to_import(&self, inner: &Inner, source: &mut NarSource) -> Result<(), PullError> {
        let store = &inner.publisher.store;
        let mut begin = 0;
        let mut landed = |entry: &attic_store::manifest::ManifestEntry| {
            let end = begin + u64::from(entry.raw_len);
            let chunk = entry.id;
            self.landed.lock().push(Landed { chunk, begin, end });
            self.stage.send_modify(|_| {});
            begin = end;
        };
        match store.import_watched(&self.lease, &mut *source, &mut landed) {
            Ok(nar) if (nar.nar_hash, nar.nar_size) == (self.nar, self.size) => Ok(()),
            Err(ImportError::Source(why)) => Err(PullError::Unavailable(why.to_string().into())),
            Err(ImportError::Store(error)) => Err(error.into()),
            // Another NAR, or no NAR at all.
            Ok(_) | Err(_) => {
                source.disown();
                Err(PullError::WrongNar)
            }
        }
    }

    /// The readable chunks starting at the one containing `position`: up to `len` bytes, but at
    /// least one chunk if available.
    ///
    /// **Errors**: the flight's failure.
    pub(super) fn readable(&self, position: u64, len: u64) -> Result<Vec<Landed>, PullError> {
        let is_whole = match &*self.stage.borrow() {
            Stage::Flying => false,
            Stage::Landed => true,
            Stage::Failed(error) => return Err(error.clone()),
        };
        let landed = self.landed.lock();
        if !is_whole && self.progress.guarded.load(Ordering::Acquire) {
            return Ok(Vec::new());
        }
        let first = landed.partition_point(|landed| landed.end <= position);
        let mut end = position;
        let readable = landed[first..].iter().take_while(|landed| {
            let wanted = end - position < len;
            end = landed.end;
            wanted && (is_whole || landed.end < self.size)
        });
        Ok(readable.copied().collect())
    }

    /// Registers a path to publish when the NAR has landed.
    fn wish(&self, cache: &Arc<Cache>, info: &PathInfo) {
        let mut wishes = self.wishes.lock();
        let is_there = |(there, known): &(Arc<Cache>, PathInfo)| {
            there.id == cache.id && known.path.hash() == info.path.hash()
        };
        if wishes.len() < WISHES_MAX && !wishes.iter().any(is_there) {
            wishes.push((Arc::clone(cache), info.clone()));
        }
    }

    /// Waits until the flight has had no followers for [`LINGER`], then removes it.
    async fn abandoned(&self, flights: &Flights) {
        let mut followers = self.followers.subscribe();
        loop {
            // The sender lives as long as `self`.
            let _ = followers.wait_for(|followers| *followers == 0).await;
            tokio::select! {
                () = sleep(LINGER) => if flights.remove_unfollowed(self) {
                    return;
                },
                _ = followers.wait_for(|followers| *followers > 0) => {}
            }
        }
    }
}

/// Publishes a path whose NAR is here, as if it had been pushed; the lease that holds the NAR must
/// live until this returns. Blocks.
pub(super) fn publish(inner: &Inner, cache: &Cache, info: PathInfo) {
    let path = info.path.clone();
    let outcome = inner.publisher.publish(cache, vec![info], Arrival::Pulled);
    for error in outcome.into_iter().filter_map(Result::err) {
        // The NAR is still served, and refetched after collection.
        match &error {
            PublishError::NoKey(_) | PublishError::Excluded(_) | PublishError::Quota(..) => {
                tracing::debug!(%path, cache = %cache.name, cause = chain(&error), "path not kept");
            }
            error => {
                tracing::warn!(%path, cache = %cache.name, cause = chain(error), "path not kept");
            }
        }
    }
}

/// Stores a path from a peer as a replica of the cluster's record, so not every node announces it.
/// Returns whether that worked. The NAR's lease must live until this returns. Blocks.
fn keep_announced(inner: &Inner, cache: &Cache, info: &PathInfo) -> bool {
    let Some((id, mesh)) = cache.settings.shared_as.zip(inner.mesh.get()) else {
        return false;
    };
    let known = Handle::current().block_on(mesh.finder.path(id, *info.path.hash()));
    let Some(known) = known.filter(|known| known.info.nar_hash == info.nar_hash) else {
        return false;
    };
    match inner.publisher.keep(cache, known.info.clone()) {
        Ok(true) => mesh.announcer.hold(cache, id, &info.nar_hash),
        Ok(false) => {}
        Err(error) => {
            let path = &info.path;
            tracing::debug!(%path, cause = chain(&error), "path not kept as a replica of the cluster's record");
            return false;
        }
    }
    true
}

/// A handle that keeps a flight running and protects its chunks from collection.
pub(crate) struct Follower {
    pub(super) flight: Arc<Shared>,
    is_client: bool,
}

impl Follower {
    /// Call only under the table's lock, which also guards removal of unfollowed flights.
    fn new(flight: Arc<Shared>) -> Follower {
        flight.followers.send_modify(|followers| *followers += 1);
        let is_client = false;
        Follower { flight, is_client }
    }

    /// Marks this follower as a client of this node.
    pub(crate) fn for_client(mut self) -> Follower {
        if !self.is_client {
            self.flight.clients.fetch_add(1, Ordering::Relaxed);
        }
        self.is_client = true;
        self
    }

    /// Whether a client of this node follows the same flight.
    pub(crate) fn has_clients(&self) -> bool {
        self.flight.clients.load(Ordering::Relaxed) > 0
    }

    /// Bytes received so far, as transferred.
    pub(crate) fn received(&self) -> u64 {
        self.flight.progress.received.load(Ordering::Relaxed)
    }

    /// Waits until the byte at `position` may be read. May be dropped and called again.
    ///
    /// **Errors**: the flight's failure, or [`PullError::Late`] at `deadline`, which leaves the
    /// flight running.
    pub(crate) async fn ready(&self, position: u64, deadline: Instant) -> Result<(), PullError> {
        let waited = timeout_at(deadline, self.readable(position)).await;
        waited.map_err(|_| PullError::Late)?
    }

    /// Like `ready`, without a deadline. A position past the end waits for the whole NAR.
    pub(super) async fn readable(&self, position: u64) -> Result<(), PullError> {
        let mut stages = self.flight.stage.subscribe();
        loop {
            let has_landed = matches!(*stages.borrow_and_update(), Stage::Landed);
            if has_landed || !self.flight.readable(position, 1)?.is_empty() {
                return Ok(());
            }
            stages.changed().await.map_err(|_| PullError::Ended)?;
        }
    }

    /// The readable chunks starting at offset `from`, with their lengths. `None` if the flight
    /// failed, or `from` is not a chunk boundary.
    pub(crate) fn landed_from(&self, from: u64) -> Option<Vec<(ChunkId, u32)>> {
        let landed = self.flight.readable(from, LANDED_LEN).ok()?;
        let is_boundary = landed.first().is_none_or(|first| first.begin == from);
        let len = |landed: &Landed| (landed.end - landed.begin) as u32;
        is_boundary.then(|| landed.iter().map(|at| (at.chunk, len(at))).collect())
    }

    /// Like `ready`, until the NAR is in the store.
    pub(crate) async fn landed(&self, deadline: Instant) -> Result<(), PullError> {
        self.ready(self.flight.size, deadline).await
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        if self.is_client {
            self.flight.clients.fetch_sub(1, Ordering::Relaxed);
        }
        self.flight.followers.send_modify(|count| *count -= 1);
    }
}
