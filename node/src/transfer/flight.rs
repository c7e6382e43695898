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
use std::time::Duration;

use attic_p2p::fetch::{FetchError, Tier};
use attic_p2p::ids::{CacheId, ManifestId, NodeId};
use attic_p2p::provider::Event;
use attic_p2p::record::PathRecord;
use attic_p2p::wire::{Object, Priority};
use attic_store::manifest::Manifest;
use attic_store::{ChunkId, FileHash, ImportError, Imported, Lease, NarHash, Store, StoreError};
use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;
use tokio::sync::{Semaphore, broadcast, mpsc, watch};
use tokio::time::Instant;

use crate::sys::task::Tasks;
use crate::transfer::exchange::Exchange;
use crate::transfer::flight::state::{Shared, Stage};
use crate::transfer::flight::window::Window;

mod arrival;
pub(crate) mod body;
mod course;
mod informants;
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
    pub(crate) nar_size: u64,
    /// Hash and bytes of its `.nar.zst`, if they were announced.
    pub(crate) file: Option<(FileHash, u64)>,
}

impl Wanted {
    pub(crate) fn of(record: &PathRecord) -> Wanted {
        Wanted {
            cache: record.cache,
            nar: record.info.nar_hash,
            manifest: record.manifest,
            nar_size: record.info.nar_size,
            file: Some((record.file_hash, record.file_size)),
        }
    }

    pub(crate) fn object(&self) -> Object {
        Object {
            nar: self.nar,
            manifest: self.manifest,
            cache: Some(self.cache),
        }
    }
}

/// The channel on which flights report their start and their new segments to the offer.
pub(crate) fn gains() -> (mpsc::Sender<Event>, mpsc::Receiver<Event>) {
    mpsc::channel(GAINS_MAX)
}

/// All flights of a node. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Flights(Arc<Inner>);

struct Inner {
    store: Store,
    exchange: Exchange,
    sources: Arc<dyn Sources>,
    gains: mpsc::Sender<Event>,
    table: Mutex<Table>,
    landings: broadcast::Sender<Object>,
    /// One permit for each NAR that is passed on without being stored.
    passing: Arc<Semaphore>,
}

#[derive(Default)]
struct Table {
    flights: BTreeMap<Object, Arc<Shared>>,
    tasks: Tasks,
    closed: bool,
    totals: FlightStats,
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
}

#[derive(Clone, Debug, Error)]
pub(crate) enum FlightError {
    /// No source has the missing chunks.
    #[error(transparent)]
    Fetch(#[from] FetchError),
    /// The flight continues.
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
        gains: mpsc::Sender<Event>,
    ) -> Flights {
        Flights(Arc::new(Inner {
            store,
            exchange,
            sources,
            gains,
            table: Mutex::default(),
            landings: broadcast::Sender::new(LANDINGS_MAX),
            passing: Arc::new(Semaphore::new(PASSING_MAX)),
        }))
    }

    /// The table, unless the flights are shut down.
    fn open_table(&self) -> Result<MutexGuard<'_, Table>, FlightError> {
        let table = self.0.table.lock();
        (!table.closed).then_some(table).ok_or(FlightError::Ended)
    }

    /// Joins the flight of a NAR, or begins it. The caller has looked for the NAR in the store.
    pub(crate) fn follow(&self, wanted: Wanted, who: Priority) -> Result<Follower, FlightError> {
        let mut table = self.open_table()?;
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
    pub(crate) async fn pass(&self, wanted: Wanted) -> Result<Follower, FlightError> {
        let turn = Arc::clone(&self.0.passing).acquire_owned().await;
        let window = Window::new(turn.map_err(|_| FlightError::Ended)?);
        let mut table = self.open_table()?;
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
        let flight = Arc::new(Shared::new(wanted, &self.0.store, window, met));
        let follower = Follower::new(Arc::clone(&flight), who);
        table.tasks.spawn(run::run(self.0.clone(), flight, asking));
        table.totals.started += 1;
        follower
    }

    /// Whether a NAR of `len` bytes is stored, is in flight, or fits along with all NARs in flight.
    /// Blocks on the disk.
    pub(crate) fn has_room_for(&self, nar: &NarHash, len: u64) -> Result<bool, StoreError> {
        let (store, table) = (&self.0.store, self.0.table.lock());
        if table.flights.keys().any(|object| object.nar == *nar) {
            return Ok(true);
        }
        let wanted = table.flights.values().map(|flight| &flight.wanted);
        // The size of a NAR is a rough upper bound of its compressed size.
        let lens = wanted.map(|wanted| wanted.file.map_or(wanted.nar_size, |(_, len)| len));
        let flying = lens.fold(0, u64::saturating_add);
        drop(table);
        Ok(store.nar(nar)?.is_some() || store.admits(flying.saturating_add(len))?)
    }

    /// The available part of an object in flight.
    pub(crate) fn view(&self, object: &Object) -> Option<FlightView> {
        FlightView::of(Arc::clone(self.0.table.lock().flights.get(object)?))
    }

    /// Records an authorized peer's query. If the object is in flight, both nodes are fetching it.
    pub(crate) fn met(&self, object: &Object, node: NodeId) {
        if let Some(flight) = self.0.table.lock().flights.get(object) {
            // If the queue is full, the peer asks again later or asks other nodes.
            let _ = flight.met.try_send(node);
        }
    }

    /// Subscribes to completed flights. A slow receiver misses some.
    pub(crate) fn landings(&self) -> broadcast::Receiver<Object> {
        self.0.landings.subscribe()
    }

    pub(crate) fn stats(&self) -> FlightStats {
        let mut table = self.0.table.lock();
        table.totals.flying = table.flights.len();
        table.totals
    }

    /// Ends all flights. Followers get [`FlightError::Ended`].
    pub(crate) async fn shutdown(&self) {
        self.0.table.lock().closed = true;
        let tasks = std::mem::take(&mut self.0.table.lock().tasks);
        tasks.shutdown().await;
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
        let is_decided = |stage: &Stage| !matches!(stage, Stage::Searching);
        match tokio::time::timeout_at(deadline, self.flight.reached(is_decided)).await {
            Err(_) => Err(FlightError::Late),
            Ok(Stage::Failed(error)) => Err(error),
            Ok(_) => self.manifest().ok_or(FlightError::Ended),
        }
    }

    /// Waits until the NAR is in the store. Cancel safe.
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
