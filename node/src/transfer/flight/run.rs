//! The task of one flight.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use attic_p2p::fetch::{FetchError, NO_SOURCE_AFTER, SOURCES_MAX, Tier};
use attic_p2p::ids::NodeId;
use attic_p2p::wire::{Have, SegmentSet};
use attic_store::{Assembled, ImportError, Imported, StoreError};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, sleep, sleep_until};

use crate::sys::log::chain;
use crate::sys::task::{blocking, joined};
use crate::transfer::exchange::BanCause;
use crate::transfer::flight::arrival::Checked;
use crate::transfer::flight::course::Course;
use crate::transfer::flight::intake::{BATCH_MAX, take_in};
use crate::transfer::flight::manifest::{Joined, Parts as ManifestParts, plan};
use crate::transfer::flight::plan::Plan;
use crate::transfer::flight::state::{Shared, Stage};
use crate::transfer::flight::window::passed_on;
use crate::transfer::flight::{FlightError, Gained, Inner, LINGER, Parts};
use crate::transfer::link::{Answer, AskId, Asked, Heard, Listener, Question};

/// Runs a flight until it finishes or is abandoned, then removes it from the table.
///
/// `asking` yields peers found to be fetching the same NAR.
pub(super) async fn run(flights: Arc<Inner>, flight: Arc<Shared>, asking: mpsc::Receiver<NodeId>) {
    let _undecided = Undecided {
        flights: Arc::clone(&flights),
        flight: Arc::clone(&flight),
    };
    let mut run = Run::new(&flights.parts, Arc::clone(&flight), asking);
    let outcome = tokio::select! {
        outcome = run.fly(&flights) => outcome,
        () = abandoned(&flights, &flight) => Err(FlightError::Ended),
    };
    // A batch that is being stored is not cut off.
    if let Some(batch) = run.batch.take() {
        let _ = batch.await;
    }
    match outcome {
        Ok(imported) => {
            flights.counters.landed.fetch_add(1, Ordering::Relaxed);
            if flight.window.is_none() {
                flights.parts.sources.came(&flight.wanted);
                // There may be no subscribers.
                let _ = flights.landings.send(flight.wanted.object());
            }
            flight.advance(Stage::Landed(imported));
        }
        Err(error) => {
            tracing::info!(nar = %flight.wanted.nar, cause = chain(&error), "download ended");
            flight.advance(Stage::Failed(error));
        }
    }
}

/// Fails an unfinished flight on drop, so that followers never wait for a dead task.
struct Undecided {
    flights: Arc<Inner>,
    flight: Arc<Shared>,
}

impl Drop for Undecided {
    fn drop(&mut self) {
        self.flight.advance(Stage::Failed(FlightError::Ended));
        self.flights.remove(&self.flight);
    }
}

/// Waits until the flight has had no followers for a while, then removes it from the table.
async fn abandoned(flights: &Inner, flight: &Shared) {
    loop {
        flight.unfollowed().await;
        // A flight that only streams cannot be joined.
        if flight.window.is_none() {
            sleep(LINGER).await;
        }
        if flights.remove_unfollowed(flight) {
            return;
        }
    }
}

/// The state of a flight's task.
struct Run {
    parts: Parts,
    flight: Arc<Shared>,
    listener: Listener,
    inbox: mpsc::Receiver<Heard>,
    changes: watch::Receiver<()>,
    asking: mpsc::Receiver<NodeId>,
    peers: BTreeMap<NodeId, Peer>,
    /// Peers that are or were fetching the same NAR.
    crowd: BTreeSet<NodeId>,
    /// Whether local chunks and the origin may be used.
    reuses: bool,
    /// Whether the offer has been notified of this flight.
    begun: bool,
    /// Frames being verified and stored.
    batch: Option<JoinHandle<Result<Vec<Checked>, ImportError>>>,
}

/// A peer that may be a source.
struct Peer {
    tier: Tier,
    query: Asked,
    have: Option<Have>,
}

/// A peer that was asked for the manifest.
struct Informant {
    node: NodeId,
    _asked: Asked,
    parts: ManifestParts,
}

impl Run {
    fn new(parts: &Parts, flight: Arc<Shared>, asking: mpsc::Receiver<NodeId>) -> Run {
        let (listener, inbox) = mpsc::channel(INBOX_MAX);
        Run {
            parts: parts.clone(),
            flight,
            listener,
            inbox,
            changes: parts.sources.changes(),
            asking,
            peers: BTreeMap::new(),
            crowd: BTreeSet::new(),
            reuses: false,
            begun: false,
            batch: None,
        }
    }

    async fn fly(&mut self, flights: &Inner) -> Result<Imported, FlightError> {
        let (sources, flight) = (Arc::clone(&self.parts.sources), Arc::clone(&self.flight));
        let may_reuse = blocking(move || sources.may_reuse(&flight.wanted));
        self.reuses = may_reuse.await;
        let mut plan = self.find_manifest().await?;
        if self.flight.window.is_some() {
            // A duplicate chunk may occur much later, and its frame would stay in memory until
            // then.
            plan.forget_twins();
        }
        let plan = Arc::new(plan);
        self.flight.planned(Arc::clone(&plan));
        let mut course = Course::new(
            Arc::clone(&self.flight),
            Arc::clone(&plan),
            self.parts.exchange.clone(),
            self.listener.clone(),
        );
        course.hold(self.find_here(&plan).await?);
        let fetched = self.fetch(&mut course).await;
        flights.count(course.stats());
        drop(course);
        self.peers.clear();
        // Links do not wait for a flight that no longer listens.
        self.inbox.close();
        while self.inbox.try_recv().is_ok() {}
        fetched?;
        match self.flight.window {
            Some(_) => Ok(passed_on(&plan)),
            None => self.assemble(&plan).await,
        }
    }

    /// Requests the manifest from one peer, and from a second if the first is slow.
    async fn find_manifest(&mut self) -> Result<Plan, FlightError> {
        let mut asked: BTreeMap<AskId, Informant> = BTreeMap::new();
        let mut refused: BTreeMap<NodeId, Instant> = BTreeMap::new();
        let mut progressed = Instant::now();
        let mut next_ask = progressed;
        self.find_peers();
        loop {
            if asked.len() < INFORMANTS_MAX && (asked.is_empty() || Instant::now() >= next_ask) {
                if let Some(informant) = self.ask_manifest(&asked, &refused) {
                    asked.insert(informant._asked.id(), informant);
                }
                next_ask = Instant::now() + SECOND_INFORMANT_AFTER;
            }
            tokio::select! {
                Some(heard) = self.inbox.recv() => {
                    let Some(informant) = asked.get_mut(&heard.ask) else {
                        self.note(heard, None);
                        continue;
                    };
                    let node = heard.node;
                    match self.part(informant, heard.answer) {
                        Told::More => progressed = Instant::now(),
                        Told::Plan(plan) => return *plan,
                        Told::Nothing(retry) => {
                            asked.remove(&heard.ask);
                            refused.insert(node, Instant::now() + retry);
                        }
                    }
                }
                Ok(()) = self.changes.changed() => self.find_peers(),
                Some(node) = self.asking.recv() => self.meet([node]),
                () = sleep(SECOND_INFORMANT_AFTER) => self.find_peers(),
            }
            if progressed.elapsed() >= NO_SOURCE_AFTER {
                return Err(FetchError::NoSource.into());
            }
        }
    }

    /// Requests the manifest from one more peer, preferring near peers that report chunks.
    fn ask_manifest(
        &mut self,
        asked: &BTreeMap<AskId, Informant>,
        refused: &BTreeMap<NodeId, Instant>,
    ) -> Option<Informant> {
        let now = Instant::now();
        let fit = |node: &NodeId| {
            refused.get(node).is_none_or(|until| *until <= now)
                && asked.values().all(|informant| informant.node != *node)
        };
        let known = self.peers.iter().filter(|(node, _)| fit(node));
        let silent = |peer: &Peer| !matches!(peer.have, Some(Have::Complete | Have::Partial(_)));
        let best = known.min_by_key(|(_, peer)| (silent(peer), peer.tier));
        let node = *best?.0;
        let question = Question::Manifest(self.flight.wanted.object());
        let asked = self
            .parts
            .exchange
            .ask(node, question, &self.listener)
            .ok()?;
        Some(Informant {
            node,
            _asked: asked,
            parts: ManifestParts::default(),
        })
    }

    /// Handles an answer to a manifest request.
    fn part(&self, informant: &mut Informant, answer: Answer) -> Told {
        match answer {
            Answer::Manifest {
                offset,
                total,
                bytes,
            } => {
                let wanted = &self.flight.wanted;
                match informant.parts.join(wanted, offset, total, &bytes) {
                    Joined::More => Told::More,
                    Joined::Whole(whole) => {
                        Told::Plan(Box::new(plan(wanted, whole).ok_or(FlightError::Announced)))
                    }
                    Joined::Bad => {
                        let why = "sent a manifest that does not match the request";
                        let exchange = &self.parts.exchange;
                        exchange.ban(informant.node, BanCause::WrongBytes, why);
                        Told::Nothing(RETRY_AFTER_NOTHING)
                    }
                }
            }
            Answer::Busy(retry) => Told::Nothing(retry),
            Answer::NotFound(_)
            | Answer::Error
            | Answer::Gone
            | Answer::Have(_)
            | Answer::Gained(_)
            | Answer::Others(_)
            | Answer::Chunk { .. } => Told::Nothing(RETRY_AFTER_NOTHING),
        }
    }

    /// Finds and leases the reusable chunks in the store. If the NAR is damaged, each chunk is
    /// verified, since more than one may be corrupt.
    async fn find_here(&self, plan: &Arc<Plan>) -> Result<Vec<u32>, FlightError> {
        if !self.reuses {
            return Ok(Vec::new());
        }
        let (flight, plan) = (Arc::clone(&self.flight), Arc::clone(plan));
        let sources = Arc::clone(&self.parts.sources);
        let find = move || -> Result<Vec<u32>, StoreError> {
            if flight.window.is_none() {
                sources.seed(&flight.wanted, &flight.lease, &plan.ids());
            }
            let suspect = flight.store.is_damaged(&flight.wanted.nar);
            let missing = flight.store.missing(&flight.lease, &plan.ids())?;
            let mut here = Vec::new();
            for (chunk, missing) in (0..).zip(missing) {
                if !missing && (!suspect || flight.frame(plan.entry(chunk))?.is_some()) {
                    here.push(chunk);
                }
            }
            Ok(here)
        };
        Ok(blocking(find).await?)
    }

    /// Fetches the missing chunks.
    async fn fetch(&mut self, course: &mut Course) -> Result<(), FlightError> {
        for (node, peer) in &self.peers {
            if let Some(have) = &peer.have {
                course.source(*node, peer.tier, have.clone());
            }
        }
        course.readers_moved();
        let mut search_at = Instant::now() + SEARCH_EVERY;
        loop {
            self.report_gained(course);
            self.promise(course);
            if let Some(outcome) = course.over() {
                return Ok(outcome?);
            }
            self.store_arrivals(course);
            if std::mem::take(&mut course.searching) {
                search_at = Instant::now();
            }
            let wake = Instant::now() + course.rest();
            tokio::select! {
                Some(heard) = self.inbox.recv() => self.note(heard, Some(course)),
                checked = done(&mut self.batch) => course.checked(checked?),
                () = self.flight.moved.notified() => course.readers_moved(),
                Ok(()) = self.changes.changed() => self.find_peers(),
                Some(node) = self.asking.recv() => self.meet([node]),
                () = sleep_until(search_at) => {
                    self.find_peers();
                    search_at = Instant::now() + SEARCH_EVERY;
                }
                () = sleep_until(wake) => course.tick(),
            }
        }
    }

    /// Starts verifying and storing the next batch, unless one is running.
    fn store_arrivals(&mut self, course: &mut Course) {
        let Some(plan) = self.flight.plan().filter(|_| self.batch.is_none()) else {
            return;
        };
        if course.arrivals.is_empty() {
            return;
        }
        let len = course.arrivals.len().min(BATCH_MAX);
        let arrivals = course.arrivals.drain(..len).collect();
        let (flight, plan) = (Arc::clone(&self.flight), Arc::clone(plan));
        self.batch = Some(spawn_blocking(move || take_in(&flight, &plan, arrivals)));
    }

    /// Advances to `Promised` once every segment is local or has a source.
    fn promise(&self, course: &Course) {
        if !matches!(self.flight.stage(), Stage::Searching) {
            return;
        }
        let mut covered = course.held().clone();
        for peer in self.peers.values() {
            match &peer.have {
                Some(Have::Complete) => covered = SegmentSet::full(covered.len()),
                Some(Have::Partial(have)) => have.iter().for_each(|segment| {
                    covered.insert(segment);
                }),
                Some(Have::Nothing) | None => {}
            }
        }
        if covered.is_full() {
            self.flight.advance(Stage::Promised);
        }
    }

    /// Reports the flight's start, then new segments, to the offer. If its queue is full, the next
    /// call retries.
    fn report_gained(&mut self, course: &mut Course) {
        let has_news = !(self.begun && course.gained.is_empty());
        if !has_news || self.flight.window.is_some() {
            return;
        }
        if let Ok(slot) = self.parts.gains.try_reserve() {
            let object = self.flight.wanted.object();
            let segments = std::mem::take(&mut course.gained);
            // On `Begun`, the receiver looks up the segments already present.
            slot.send(match std::mem::replace(&mut self.begun, true) {
                true => Gained::Segments { object, segments },
                false => Gained::Begun(object),
            });
        }
    }

    /// Sends a `Have` query to each possible source.
    fn find_peers(&mut self) {
        self.changes.mark_unchanged();
        let wanted = &self.flight.wanted;
        let sources = self.parts.sources.of(&wanted.nar);
        let fellows = self.parts.sources.fellows(wanted);
        for (node, tier) in sources.into_iter().chain(fellows) {
            self.ask_have(node, tier);
        }
        for node in std::mem::take(&mut self.crowd) {
            self.meet([node]);
        }
    }

    /// Queries peers that fetch the same NAR, and keeps them for a retry after a disconnect.
    fn meet(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        for node in nodes {
            if self.crowd.len() < PEERS_MAX {
                self.crowd.insert(node);
            }
            if let Some(tier) = self.parts.sources.tier(&node) {
                self.ask_have(node, tier);
            }
        }
    }

    /// Sends a `Have` query, unless one is open to this peer.
    fn ask_have(&mut self, node: NodeId, tier: Tier) {
        let asked = node == self.parts.exchange.me() || self.peers.contains_key(&node);
        let is_barred = tier == Tier::Origin && !self.reuses;
        if asked || is_barred || self.peers.len() >= PEERS_MAX {
            return;
        }
        let question = Question::Have(self.flight.wanted.object());
        if let Ok(query) = self.parts.exchange.ask(node, question, &self.listener) {
            let peer = Peer {
                tier,
                query,
                have: None,
            };
            self.peers.insert(node, peer);
        }
    }

    /// Handles a peer's answer and passes it to the scheduler, if that has started.
    fn note(&mut self, heard: Heard, course: Option<&mut Course>) {
        let node = heard.node;
        let known = self.peers.get_mut(&node);
        let Some(peer) = known.filter(|peer| peer.query.id() == heard.ask) else {
            if let Some(course) = course {
                course.answer(node, heard.ask, heard.answer);
            }
            return;
        };
        match heard.answer {
            Answer::Have(have) => {
                peer.have = Some(have.clone());
                if let Some(course) = course {
                    course.source(node, peer.tier, have);
                }
            }
            Answer::Gained(segments) => self.gained(node, segments, course),
            Answer::Others(nodes) => self.meet(nodes),
            // The next search for sources queries this peer again.
            Answer::Gone | Answer::NotFound(_) | Answer::Error | Answer::Busy(_) => {
                self.peers.remove(&node);
                if let Some(course) = course {
                    course.gone(node);
                }
            }
            Answer::Chunk { .. } | Answer::Manifest { .. } => {}
        }
    }

    /// Records a peer's new segments. A peer that had none has started fetching.
    fn gained(&mut self, node: NodeId, gained: Vec<u32>, course: Option<&mut Course>) {
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };
        let segments = self.flight.plan().map(|plan| plan.layout.segments());
        match (&mut peer.have, segments) {
            (Some(Have::Partial(have)), _) => {
                for &segment in &gained {
                    have.insert(segment);
                }
                if let Some(course) = course {
                    course.gains(node, gained);
                }
            }
            (Some(Have::Nothing), Some(segments)) => {
                let mut have = SegmentSet::empty(segments);
                for segment in gained {
                    have.insert(segment);
                }
                peer.have = Some(Have::Partial(have.clone()));
                if let Some(course) = course {
                    course.source(node, peer.tier, Have::Partial(have));
                }
            }
            // The segment count is still unknown, so query the peer again later.
            (Some(Have::Nothing), None) => {
                self.peers.remove(&node);
            }
            (Some(Have::Complete) | None, _) => {}
        }
    }

    async fn assemble(&self, plan: &Arc<Plan>) -> Result<Imported, FlightError> {
        let (flight, of) = (Arc::clone(&self.flight), Arc::clone(plan));
        let assemble = move || {
            flight
                .store
                .assemble(&flight.lease, &of.ids(), &mut |_, _| {})
        };
        match blocking(assemble).await? {
            Assembled::Done(imported) => {
                let file = (imported.file_hash, imported.file_size);
                let is_it = imported.nar_hash == self.flight.wanted.nar
                    && file == (*plan.manifest.file_hash(), plan.manifest.file_size());
                is_it.then_some(imported).ok_or(FlightError::WrongNar)
            }
            Assembled::Missing(lost) => {
                let lost = lost.first().copied().unwrap_or_default();
                Err(FlightError::Lost(plan.entry(lost).id))
            }
        }
    }
}

/// The effect of an answer to a manifest request.
enum Told {
    More,
    Plan(Box<Result<Plan, FlightError>>),
    /// Do not ask this peer again for this long.
    Nothing(Duration),
}

/// Waits for the running batch. Never resolves if no batch is running.
async fn done(
    batch: &mut Option<JoinHandle<Result<Vec<Checked>, ImportError>>>,
) -> Result<Vec<Checked>, ImportError> {
    match batch {
        None => std::future::pending().await,
        Some(running) => {
            let outcome = running.await;
            *batch = None;
            joined(outcome)
        }
    }
}

impl From<ImportError> for FlightError {
    fn from(error: ImportError) -> FlightError {
        FlightError::Store(Arc::new(error))
    }
}

impl From<StoreError> for FlightError {
    fn from(error: StoreError) -> FlightError {
        ImportError::from(error).into()
    }
}

/// Maximum answers queued for a flight. Links wait when the queue is full.
const INBOX_MAX: usize = 256;
/// Maximum peers queried per NAR.
const PEERS_MAX: usize = SOURCES_MAX;
/// Peers that are asked for a manifest at a time.
const INFORMANTS_MAX: usize = 2;
const SECOND_INFORMANT_AFTER: Duration = Duration::from_millis(150);
const RETRY_AFTER_NOTHING: Duration = Duration::from_millis(500);
/// Maximum interval between searches for sources, which also retry failed links.
const SEARCH_EVERY: Duration = Duration::from_millis(500);
