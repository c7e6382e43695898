//! NAR downloads from peers. All requests for one NAR of a cache share one *flight*.
//!
//! A flight fetches the manifest, reuses local chunks if the cache is entitled to them
//! ([`provenance`](crate::cluster::provenance)), fetches the rest from all peers that hold some, and
//! assembles the NAR. Each chunk is verified, then stored, then counted. The flight has *landed*
//! once the whole NAR is hashed. Each caller holds a [`Follower`]: a client reads chunks as they
//! arrive, and replication just waits. Dropping a follower does not affect the others. A flight
//! without followers ends after a delay.
//!
//! A NAR that does not fit is streamed to each client without being stored ([`Flights::pass`]).
//!
//! A NAR in flight can be served to peers ([`Flights::view`]). Nodes fetching the same NAR find
//! each other through its holders: a holder's reply lists the other requesters, the node queries
//! them, and they query it back. This needs no broadcast or expiry, and only a NAR's readers can
//! see which nodes fetch it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use attic_p2p::fetch::{FetchError, FetchStats, Tier};
use attic_p2p::ids::{CacheId, ManifestId, NodeId};
use attic_p2p::record::PathRecord;
use attic_p2p::wire::{Object, Priority};
use attic_store::manifest::Manifest;
use attic_store::{ChunkId, FileHash, ImportError, Imported, Lease, NarHash, Store, StoreError};
use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;
use tokio::sync::{Semaphore, broadcast, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::transfer::exchange::Exchange;
use crate::transfer::flight::state::{Shared, Stage};
use crate::transfer::flight::window::Window;

mod arrival;
pub(crate) mod body;
mod course;
mod intake;
mod manifest;
mod plan;
mod run;
mod state;
mod window;

pub(crate) use state::FlightView;

/// Maximum concurrent flights. Further ones are refused.
pub(crate) const FLIGHTS_MAX: usize = 256;
/// Maximum concurrent flights that serve only replication.
pub(crate) const BACKGROUND_MAX: usize = 32;
/// Maximum NARs streamed at once without being stored. Each takes a few MiB of memory.
const PASSING_MAX: usize = 32;
/// A flight without followers ends after this long.
pub(crate) const LINGER: Duration = Duration::from_secs(2);

/// The possible sources of a NAR, according to the directory.
///
/// Methods are called often and must not block unless documented otherwise.
pub(crate) trait Sources: Send + Sync + 'static {
    /// Connected peers that hold the NAR, best first.
    fn of(&self, nar: &NarHash) -> Vec<(NodeId, Tier)>;

    /// How near a node is; `None` if it is not connected.
    fn tier(&self, node: &NodeId) -> Option<Tier>;

    /// Peers that may be fetching the same NAR from the origin, which cannot list its requesters.
    /// Empty if nodes find each other through holders.
    fn fellows(&self, _wanted: &Wanted) -> Vec<(NodeId, Tier)> {
        Vec::new()
    }

    /// Whether the NAR may use local chunks and chunks from the origin. May block. Called once,
    /// when the flight starts.
    fn may_reuse(&self, _wanted: &Wanted) -> bool {
        true
    }

    /// Called when the NAR is stored, before any other notification.
    fn came(&self, _wanted: &Wanted) {}

    /// Stores those of the chunks that this machine has outside the node. Blocks.
    fn seed(&self, _wanted: &Wanted, _lease: &Lease, _chunks: &[ChunkId]) {}

    /// Marked whenever the result of `of` may have changed.
    fn changes(&self) -> watch::Receiver<()>;
}

/// A NAR to fetch, as a signed record announces it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Wanted {
    /// The cache in which the NAR was announced.
    pub(crate) cache: CacheId,
    pub(crate) nar: NarHash,
    pub(crate) manifest: ManifestId,
    /// Bytes of the NAR.
    pub(crate) nar_size: u64,
    /// Hash and bytes of its `.nar.zst`, if they were announced.
    pub(crate) file: Option<(FileHash, u64)>,
}

impl Wanted {
    /// The NAR of a path.
    pub(crate) fn of(record: &PathRecord) -> Wanted {
        Wanted {
            cache: record.cache,
            nar: record.info.nar_hash,
            manifest: record.manifest,
            nar_size: record.info.nar_size,
            file: Some((record.file_hash, record.file_size)),
        }
    }

    /// Compressed size in bytes. If unannounced, the NAR size, which is a rough upper bound.
    fn file_len(&self) -> u64 {
        self.file.map_or(self.nar_size, |(_, len)| len)
    }

    pub(crate) fn object(&self) -> Object {
        Object {
            nar: self.nar,
            manifest: self.manifest,
            cache: Some(self.cache),
        }
    }
}

/// Progress of a flight, for the side that serves peers.
#[derive(Debug)]
pub(crate) enum Gained {
    /// The layout is known, so [`Flights::view`] is now available.
    Begun(Object),
    /// These segments are now available locally.
    Segments { object: Object, segments: Vec<u32> },
}

/// The channel from flights to the offer.
pub(crate) fn gains() -> (mpsc::Sender<Gained>, mpsc::Receiver<Gained>) {
    mpsc::channel(GAINS_MAX)
}

/// All flights of a node. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Flights {
    inner: Arc<Inner>,
}

struct Inner {
    parts: Parts,
    table: Mutex<Table>,
    counters: Counters,
    landings: broadcast::Sender<Object>,
    /// One permit for each NAR that is passed on without being stored.
    passing: Arc<Semaphore>,
}

/// The dependencies of a flight.
#[derive(Clone)]
struct Parts {
    store: Store,
    exchange: Exchange,
    sources: Arc<dyn Sources>,
    gains: mpsc::Sender<Gained>,
}

#[derive(Default)]
struct Table {
    flights: BTreeMap<Object, Arc<Shared>>,
    tasks: JoinSet<()>,
    closed: bool,
}

impl Table {
    /// Removes `flight`, unless it was replaced or never inserted.
    fn remove(&mut self, flight: &Shared) {
        let object = flight.wanted.object();
        let here = self.flights.get(&object);
        if here.is_some_and(|here| std::ptr::eq(&**here, flight)) {
            self.flights.remove(&object);
        }
    }
}

#[derive(Default)]
struct Counters {
    started: AtomicU64,
    landed: AtomicU64,
    failed: AtomicU64,
    arrived: AtomicU64,
    hedged: AtomicU64,
    wasted: AtomicU64,
}

/// The number of active flights and totals since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct FlightStats {
    pub(crate) flying: usize,
    pub(crate) started: u64,
    pub(crate) landed: u64,
    pub(crate) failed: u64,
    /// Bytes of chunks that arrived and were needed.
    pub(crate) arrived: u64,
    /// Bytes requested from a second peer because the first was late.
    pub(crate) hedged: u64,
    /// Bytes that arrived twice.
    pub(crate) wasted: u64,
}

/// An error fetching a NAR.
#[derive(Clone, Debug, Error)]
pub(crate) enum FlightError {
    /// No source has the missing chunks.
    #[error(transparent)]
    Fetch(#[from] FetchError),
    /// Availability was not confirmed in time. The flight continues.
    #[error("availability was not confirmed in time")]
    Late,
    /// The manifest is for another NAR or contradicts the announcement.
    #[error("the manifest does not match the announcement")]
    Announced,
    /// The chunks match the manifest but do not add up to the NAR.
    #[error("the assembled NAR does not match the announcement")]
    WrongNar,
    /// The NAR is already in flight under a conflicting announcement.
    #[error("the NAR is in flight as something else")]
    Conflict,
    /// [`FLIGHTS_MAX`] or [`BACKGROUND_MAX`].
    #[error("too many downloads")]
    TooMany,
    /// A chunk was lost after it was stored.
    #[error("chunk {0} is lost")]
    Lost(ChunkId),
    /// The flight was cancelled locally.
    #[error("the download was ended")]
    Ended,
    #[error("store")]
    Store(#[source] Arc<ImportError>),
}

impl Flights {
    /// Flights run in the tokio runtime that starts them.
    pub(crate) fn new(
        store: Store,
        exchange: Exchange,
        sources: Arc<dyn Sources>,
        gains: mpsc::Sender<Gained>,
    ) -> Flights {
        let parts = Parts {
            store,
            exchange,
            sources,
            gains,
        };
        Flights {
            inner: Arc::new(Inner {
                parts,
                table: Mutex::default(),
                counters: Counters::default(),
                landings: broadcast::Sender::new(LANDINGS_MAX),
                passing: Arc::new(Semaphore::new(PASSING_MAX)),
            }),
        }
    }

    /// Joins the flight of a NAR, or begins it. The caller has looked for the NAR in the store.
    ///
    /// **Errors**: [`FlightError::TooMany`], [`FlightError::Conflict`], [`FlightError::Ended`] after
    /// a shutdown.
    pub(crate) fn follow(&self, wanted: Wanted, who: Priority) -> Result<Follower, FlightError> {
        let mut table = self.inner.table();
        if table.closed {
            return Err(FlightError::Ended);
        }
        if let Some(flight) = table.flights.get(&wanted.object()) {
            return match flight.wanted == wanted {
                true => Ok(Follower::new(Arc::clone(flight), who)),
                false => Err(FlightError::Conflict),
            };
        }
        let background = |flight: &&Arc<Shared>| flight.priority() == Priority::Background;
        let too_many = table.flights.len() >= FLIGHTS_MAX
            || who == Priority::Background
                && table.flights.values().filter(background).count() >= BACKGROUND_MAX;
        if too_many {
            return Err(FlightError::TooMany);
        }
        let follower = self.begin(&mut table, wanted, None, who);
        let flight = Arc::clone(&follower.flight);
        table.flights.insert(flight.wanted.object(), flight);
        Ok(follower)
    }

    /// Starts streaming a NAR to one client without storing it. Waits for a free slot. Supports at
    /// most one [`FlightReader`](body::FlightReader).
    ///
    /// **Errors**: [`FlightError::Ended`] after a shutdown.
    pub(crate) async fn pass(&self, wanted: Wanted) -> Result<Follower, FlightError> {
        let turn = Arc::clone(&self.inner.passing).acquire_owned().await;
        let window = Window::new(turn.map_err(|_| FlightError::Ended)?);
        let mut table = self.inner.table();
        if table.closed {
            return Err(FlightError::Ended);
        }
        Ok(self.begin(&mut table, wanted, Some(window), Priority::Client))
    }

    /// Starts the task of a flight.
    fn begin(
        &self,
        table: &mut Table,
        wanted: Wanted,
        window: Option<Window>,
        who: Priority,
    ) -> Follower {
        let (met, asking) = mpsc::channel(MET_MAX);
        let flight = Shared::new(wanted, &self.inner.parts.store, window, met);
        let flight = Arc::new(flight);
        let follower = Follower::new(Arc::clone(&flight), who);
        while table.tasks.try_join_next().is_some() {}
        table
            .tasks
            .spawn(run::run(Arc::clone(&self.inner), flight, asking));
        self.inner.counters.started.fetch_add(1, Ordering::Relaxed);
        follower
    }

    /// Whether a NAR of `len` bytes is stored, is in flight, or fits along with all NARs in flight.
    /// Blocks on the disk.
    pub(crate) fn has_room_for(&self, nar: &NarHash, len: u64) -> Result<bool, StoreError> {
        let store = &self.inner.parts.store;
        let table = self.inner.table();
        if table.flights.keys().any(|object| object.nar == *nar) {
            return Ok(true);
        }
        let lens = table
            .flights
            .values()
            .map(|flight| flight.wanted.file_len());
        let flying = lens.fold(0, u64::saturating_add);
        drop(table);
        Ok(store.nar(nar)?.is_some() || store.admits(flying.saturating_add(len))?)
    }

    /// The available part of an object in flight.
    pub(crate) fn view(&self, object: &Object) -> Option<FlightView> {
        let flight = Arc::clone(self.inner.table().flights.get(object)?);
        FlightView::of(flight)
    }

    /// Records an authorized peer's query. If the object is in flight, both nodes are fetching it.
    pub(crate) fn met(&self, object: &Object, node: NodeId) {
        if let Some(flight) = self.inner.table().flights.get(object) {
            // If the queue is full, the peer asks again later or asks other nodes.
            let _ = flight.met.try_send(node);
        }
    }

    /// Subscribes to completed flights. A slow receiver misses some.
    pub(crate) fn landings(&self) -> broadcast::Receiver<Object> {
        self.inner.landings.subscribe()
    }

    pub(crate) fn stats(&self) -> FlightStats {
        let counters = &self.inner.counters;
        let of = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        FlightStats {
            flying: self.inner.table().flights.len(),
            started: of(&counters.started),
            landed: of(&counters.landed),
            failed: of(&counters.failed),
            arrived: of(&counters.arrived),
            hedged: of(&counters.hedged),
            wasted: of(&counters.wasted),
        }
    }

    /// Ends all flights. Followers get [`FlightError::Ended`].
    pub(crate) async fn shutdown(&self) {
        let mut tasks = {
            let mut table = self.inner.table();
            table.closed = true;
            std::mem::take(&mut table.tasks)
        };
        tasks.shutdown().await;
    }
}

impl Inner {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }

    /// Removes a finished flight from the table.
    fn remove(&self, flight: &Shared) {
        self.table().remove(flight);
        if !matches!(flight.stage(), Stage::Landed(_)) {
            self.counters.failed.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Removes a flight if it has no followers, and returns whether it did.
    fn remove_unfollowed(&self, flight: &Shared) -> bool {
        let mut table = self.table();
        let unfollowed = flight.followers() == 0;
        if unfollowed {
            table.remove(flight);
        }
        unfollowed
    }

    fn count(&self, stats: FetchStats) {
        let add = |counter: &AtomicU64, bytes| counter.fetch_add(bytes, Ordering::Relaxed);
        add(&self.counters.arrived, stats.arrived);
        add(&self.counters.hedged, stats.hedged);
        add(&self.counters.wasted, stats.wasted);
    }
}

/// A handle that keeps a flight running and protects its chunks from collection.
pub(crate) struct Follower {
    flight: Arc<Shared>,
    who: Priority,
}

impl Follower {
    /// Call only under the table lock, which also guards the removal of unfollowed flights.
    fn new(flight: Arc<Shared>, who: Priority) -> Follower {
        flight.joined(who);
        Follower { flight, who }
    }

    pub(crate) fn wanted(&self) -> &Wanted {
        &self.flight.wanted
    }

    /// The manifest, once it is known.
    pub(crate) fn manifest(&self) -> Option<&Manifest> {
        self.flight.plan().map(|plan| &plan.manifest)
    }

    /// Waits until every chunk is local or has a connected source, so that the NAR can be promised.
    /// Cancel safe.
    ///
    /// **Errors**: [`FlightError::Late`] when `deadline` passes (the flight continues), or the
    /// error that ended the flight.
    pub(crate) async fn ready(&self, deadline: Instant) -> Result<&Manifest, FlightError> {
        let reached = self
            .flight
            .reached(|stage| !matches!(stage, Stage::Searching));
        let reached = tokio::time::timeout_at(deadline, reached);
        match reached.await.map_err(|_| FlightError::Late)? {
            Stage::Failed(error) => Err(error),
            Stage::Searching | Stage::Promised | Stage::Landed(_) => {
                self.manifest().ok_or(FlightError::Ended)
            }
        }
    }

    /// Waits until the NAR is in the store. Cancel safe.
    ///
    /// **Errors**: the error that ended the flight.
    pub(crate) async fn landed(&self) -> Result<Imported, FlightError> {
        let over = |stage: &Stage| matches!(stage, Stage::Landed(_) | Stage::Failed(_));
        match self.flight.reached(over).await {
            Stage::Landed(imported) => Ok(imported),
            Stage::Failed(error) => Err(error),
            Stage::Searching | Stage::Promised => Err(FlightError::Ended),
        }
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        self.flight.left(self.who);
    }
}

/// Maximum progress events queued for the offer. Further ones wait in their flights.
const GAINS_MAX: usize = 1024;
/// Maximum peers waiting to be queried back by a flight.
const MET_MAX: usize = 64;
/// Maximum completions queued for a subscriber.
const LANDINGS_MAX: usize = 1024;
