//! The task of one flight.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::fetch::{Event, FetchError, NO_SOURCE_AFTER, SOURCES_MAX, Tier};
use attic_p2p::ids::NodeId;
use attic_p2p::provider;
use attic_p2p::wire::{Have, SegmentSet};
use attic_store::{Assembled, ImportError, Imported, StoreError};
use bytes::Bytes;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::sys::log::chain;
use crate::sys::task::{blocking, joined};
use crate::transfer::exchange::BanCause;
use crate::transfer::flight::course::Course;
use crate::transfer::flight::informants::{Informants, NEXT_INFORMANT_AFTER};
use crate::transfer::flight::intake::{BATCH_MAX, take_in};
use crate::transfer::flight::manifest::{Joined, Parts, plan};
use crate::transfer::flight::plan::Plan;
use crate::transfer::flight::state::{Shared, Stage, insert_all};
use crate::transfer::flight::window::passed_on;
use crate::transfer::flight::{FlightError, Inner, LINGER};
use crate::transfer::link::{Answer, Asked, Listener, Question, Response};

/// Runs a flight until it finishes or is abandoned, then removes it from the table.
///
/// `asking` yields peers found to be fetching the same NAR.
pub(super) async fn run(flights: Arc<Inner>, flight: Arc<Shared>, asking: mpsc::Receiver<NodeId>) {
    let (listener, inbox) = mpsc::channel(INBOX_MAX);
    let _undecided = Undecided(&flights, &flight);
    let mut run = Run {
        flights: Arc::clone(&flights),
        flight: Arc::clone(&flight),
        listener,
        inbox,
        changes: flights.sources.changes(),
        asking,
        peers: BTreeMap::new(),
        crowd: BTreeSet::new(),
        reuses: false,
        begun: false,
        batch: JoinSet::new(),
    };
    let outcome = tokio::select! {
        outcome = run.fly() => outcome,
        () = abandoned(&flights, &flight) => Err(FlightError::Ended),
    };
    // A batch that is being stored is not cut off.
    run.batch.join_next().await;
    match outcome {
        Ok(imported) => {
            flights.table.lock().totals.landed += 1;
            if flight.window.is_none() {
                flights.sources.came(&flight.wanted);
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
struct Undecided<'a>(&'a Inner, &'a Shared);

impl Drop for Undecided<'_> {
    fn drop(&mut self) {
        let Undecided(flights, flight) = self;
        flight.advance(Stage::Failed(FlightError::Ended));
        let mut table = flights.table.lock();
        table.remove(flight);
        table.totals.failed += u64::from(matches!(flight.stage(), Stage::Failed(_)));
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
        let mut table = flights.table.lock();
        if flight.followers() == 0 {
            return table.remove(flight);
        }
    }
}

/// The state of a flight's task.
struct Run {
    flights: Arc<Inner>,
    flight: Arc<Shared>,
    listener: Listener,
    inbox: mpsc::Receiver<Response>,
    changes: watch::Receiver<()>,
    asking: mpsc::Receiver<NodeId>,
    peers: BTreeMap<NodeId, Peer>,
    /// Peers that are or were fetching the same NAR.
    crowd: BTreeSet<NodeId>,
    /// Whether local chunks and the origin may be used.
    reuses: bool,
    /// Whether the offer has been notified of this flight.
    begun: bool,
    /// Verifies and stores frames, one batch at a time.
    batch: JoinSet<Result<Vec<Event>, ImportError>>,
}

/// A peer that may be a source.
struct Peer {
    tier: Tier,
    query: Asked,
    have: Option<Have>,
}

impl Run {
    async fn fly(&mut self) -> Result<Imported, FlightError> {
        let (sources, flight) = (Arc::clone(&self.flights.sources), Arc::clone(&self.flight));
        self.reuses = blocking(move || sources.may_reuse(&flight.wanted)).await;
        let mut plan = self.find_manifest().await?;
        if self.flight.window.is_some() {
            // A duplicate chunk may occur much later, and its frame would have to stay in memory.
            plan.twins.clear();
        }
        let plan = Arc::new(plan);
        self.flight.planned(Arc::clone(&plan));
        let mut course = Course::new(
            Arc::clone(&self.flight),
            Arc::clone(&plan),
            self.flights.exchange.clone(),
            self.listener.clone(),
        );
        course.hold(self.find_here(&plan).await?);
        let fetched = self.fetch(&mut course).await;
        self.flights.table.lock().totals.arrived += course.fetch.stats().arrived;
        self.flights.table.lock().totals.hedged += course.fetch.stats().hedged;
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

    /// Requests the manifest from one peer, and from more while those are slow.
    async fn find_manifest(&mut self) -> Result<Plan, FlightError> {
        let mut informants = Informants::default();
        let mut progressed = Instant::now();
        self.find_peers();
        loop {
            if informants.need_another() {
                self.ask_manifest(&mut informants);
            }
            tokio::select! {
                Some(response) = self.inbox.recv() => {
                    let (node, wanted) = (response.node, &self.flight.wanted);
                    let Some(parts) = informants.hear(&response) else {
                        self.note(response, None);
                        continue;
                    };
                    match self.part(parts, response) {
                        Ok(Some(whole)) => return plan(wanted, whole).ok_or(FlightError::Announced),
                        Ok(None) if informants.has_advanced(node) => progressed = Instant::now(),
                        Ok(None) => {}
                        Err(retry) => informants.refuse(node, retry),
                    }
                }
                Ok(()) = self.changes.changed() => self.find_peers(),
                Some(node) = self.asking.recv() => self.meet([node]),
                () = sleep(NEXT_INFORMANT_AFTER) => self.find_peers(),
            }
            if progressed.elapsed() >= NO_SOURCE_AFTER {
                return Err(FetchError::NoSource.into());
            }
        }
    }

    /// Requests the manifest from one more peer, preferring near peers that report chunks.
    fn ask_manifest(&self, informants: &mut Informants) {
        let silent = |peer: &Peer| !matches!(peer.have, Some(Have::Complete | Have::Partial(_)));
        let ranked = (self.peers.iter()).map(|(node, peer)| (*node, (silent(peer), peer.tier)));
        let question = Question::Manifest(self.flight.wanted.object());
        if let Some(node) = informants.choose(ranked)
            && let Some(request) = self.flights.exchange.ask(node, question, &self.listener)
        {
            informants.add(node, request);
        }
    }

    /// Handles an answer to a manifest request, and returns the manifest once it is whole. The error
    /// is the time after which the peer may be asked again.
    fn part(&self, parts: &mut Parts, response: Response) -> Result<Option<Bytes>, Duration> {
        match response.answer {
            Answer::Manifest {
                offset,
                total,
                bytes,
            } => match parts.join(&self.flight.wanted, offset, total, &bytes) {
                Joined::More => Ok(None),
                Joined::Whole(whole) => Ok(Some(whole)),
                Joined::Bad => {
                    let why = "sent a manifest that does not match the request";
                    let exchange = &self.flights.exchange;
                    exchange.ban(response.node, BanCause::WrongBytes, why);
                    Err(RETRY_AFTER_NOTHING)
                }
            },
            Answer::Busy(retry) => Err(retry),
            _ => Err(RETRY_AFTER_NOTHING),
        }
    }

    /// Finds and leases the reusable chunks in the store. If the NAR is damaged, each chunk is
    /// verified, since more than one may be corrupt.
    async fn find_here(&self, plan: &Arc<Plan>) -> Result<Vec<u32>, FlightError> {
        if !self.reuses {
            return Ok(Vec::new());
        }
        let (flight, plan) = (Arc::clone(&self.flight), Arc::clone(plan));
        let sources = Arc::clone(&self.flights.sources);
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
        for (&node, &Peer { tier, ref have, .. }) in &self.peers {
            if let Some(have) = have.clone() {
                course.step(Event::Source { node, tier, have });
            }
        }
        course.readers_moved();
        let mut search_at = Instant::now() + SEARCH_EVERY;
        loop {
            self.report_gained(course);
            self.promise(course);
            if let Some(outcome) = course.over {
                return Ok(outcome?);
            }
            self.store_arrivals(course);
            if std::mem::take(&mut course.searching) {
                search_at = Instant::now();
            }
            let wake = Instant::now() + course.rest();
            tokio::select! {
                Some(response) = self.inbox.recv() => self.note(response, Some(course)),
                Some(checked) = self.batch.join_next() => course.checked(joined(checked)?),
                () = self.flight.moved.notified() => course.readers_moved(),
                Ok(()) = self.changes.changed() => self.find_peers(),
                Some(node) = self.asking.recv() => self.meet([node]),
                () = sleep_until(search_at) => {
                    self.find_peers();
                    search_at = Instant::now() + SEARCH_EVERY;
                }
                () = sleep_until(wake) => course.step(Event::Tick),
            }
        }
    }

    /// Starts verifying and storing the next batch, unless one is running.
    fn store_arrivals(&mut self, course: &mut Course) {
        let len = course.arrivals.len().min(BATCH_MAX);
        if len > 0 && self.batch.is_empty() {
            let arrivals = course.arrivals.drain(..len).collect();
            let (flight, plan) = (Arc::clone(&self.flight), Arc::clone(&course.plan));
            self.batch
                .spawn_blocking(move || take_in(&flight, &plan, arrivals));
        }
    }

    /// Advances to `Promised` once every segment is local or has a source.
    fn promise(&self, course: &Course) {
        if !matches!(self.flight.stage(), Stage::Searching) {
            return;
        }
        let mut covered = course.fetch.held().clone();
        for peer in self.peers.values() {
            match &peer.have {
                Some(Have::Complete) => covered = SegmentSet::full(covered.len()),
                Some(Have::Partial(have)) => insert_all(&mut covered, have.iter()),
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
        if has_news
            && self.flight.window.is_none()
            && let Ok(slot) = self.flights.gains.try_reserve()
        {
            let object = self.flight.wanted.object();
            let segments = std::mem::take(&mut course.gained);
            // On `Begun`, the receiver looks up the segments already present.
            slot.send(match std::mem::replace(&mut self.begun, true) {
                true => provider::Event::Gained { object, segments },
                false => provider::Event::Begun { object },
            });
        }
    }

    /// Sends a `Have` query to each possible source.
    fn find_peers(&mut self) {
        self.changes.mark_unchanged();
        let wanted = &self.flight.wanted;
        let sources = self.flights.sources.of(&wanted.nar);
        let fellows = self.flights.sources.fellows(wanted);
        for (node, tier) in sources.into_iter().chain(fellows) {
            self.ask_have(node, tier);
        }
        self.meet(self.crowd.clone());
    }

    /// Queries peers that fetch the same NAR, and keeps them for a retry after a disconnect.
    fn meet(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        for node in nodes {
            if self.crowd.len() < PEERS_MAX {
                self.crowd.insert(node);
            }
            if let Some(tier) = self.flights.sources.tier(&node) {
                self.ask_have(node, tier);
            }
        }
    }

    /// Sends a `Have` query, unless one is open to this peer.
    fn ask_have(&mut self, node: NodeId, tier: Tier) {
        let asked = node == self.flights.exchange.me() || self.peers.contains_key(&node);
        let is_barred = tier == Tier::Origin && !self.reuses;
        if asked || is_barred || self.peers.len() >= PEERS_MAX {
            return;
        }
        let question = Question::Have(self.flight.wanted.object());
        if let Some(query) = self.flights.exchange.ask(node, question, &self.listener) {
            let have = None;
            self.peers.insert(node, Peer { tier, query, have });
        }
    }

    /// Handles a peer's answer and passes it to the scheduler, if that has started.
    fn note(&mut self, response: Response, course: Option<&mut Course>) {
        let node = response.node;
        let known = self.peers.get_mut(&node);
        let Some(peer) = known.filter(|peer| peer.query.id == response.ask) else {
            if let Some(course) = course {
                course.answer(node, response.ask, response.answer);
            }
            return;
        };
        let tier = peer.tier;
        let event = match (response.answer, &mut peer.have) {
            (Answer::Have(have), known) => {
                *known = Some(have.clone());
                Event::Source { node, tier, have }
            }
            (Answer::Gained(segments), Some(Have::Partial(have))) => {
                insert_all(have, segments.iter().copied());
                Event::Gained { node, segments }
            }
            // The peer has started fetching.
            (Answer::Gained(segments), known @ Some(Have::Nothing)) => {
                let Some(plan) = self.flight.plan() else {
                    // The segment count is still unknown, so query the peer again later.
                    self.peers.remove(&node);
                    return;
                };
                let mut have = SegmentSet::empty(plan.layout.segments());
                insert_all(&mut have, segments);
                let have = known.insert(Have::Partial(have)).clone();
                Event::Source { node, tier, have }
            }
            (Answer::Others(nodes), _) => return self.meet(nodes),
            // The next search for sources queries this peer again.
            (Answer::Gone | Answer::NotFound(_) | Answer::Error | Answer::Busy(_), _) => {
                self.peers.remove(&node);
                Event::Gone { node }
            }
            (Answer::Gained(_) | Answer::Chunk { .. } | Answer::Manifest { .. }, _) => return,
        };
        if let Some(course) = course {
            course.step(event);
        }
    }

    async fn assemble(&self, plan: &Plan) -> Result<Imported, FlightError> {
        let (flight, ids) = (Arc::clone(&self.flight), plan.ids());
        match blocking(move || flight.store.assemble(&flight.lease, &ids, &mut |_, _| {})).await? {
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
const RETRY_AFTER_NOTHING: Duration = Duration::from_millis(500);
/// Maximum interval between searches for sources, which also retry failed links.
const SEARCH_EVERY: Duration = Duration::from_millis(500);
