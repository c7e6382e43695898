//! Drives one flight's scheduler and maps its ids to real requests.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::fetch::{Action, BanReason, Event, Fetch, FetchError, FetchOptions, RequestId};
use attic_p2p::ids::NodeId;

use crate::metrics::Source;
use crate::sys::random::random;
use crate::transfer::bucket_source::BUCKET;
use crate::transfer::exchange::{BanCause, Exchange};
use crate::transfer::flight::arrival::Arrival;
use crate::transfer::flight::plan::Plan;
use crate::transfer::flight::state::Shared;
use crate::transfer::flight::window::AHEAD_MAX;
use crate::transfer::link::{Answer, AskId, Asked, Listener, Question};

/// A download under way.
pub(super) struct Course {
    flight: Arc<Shared>,
    pub(super) plan: Arc<Plan>,
    exchange: Exchange,
    listener: Listener,
    pub(super) fetch: Fetch,
    /// Requests that were sent, each with the number of its unanswered chunks.
    requests: BTreeMap<RequestId, (Asked, u32)>,
    /// Maps link answers to requests. An entry outlives its request so that late answers count.
    asks: BTreeMap<AskId, RequestId>,
    /// Frames to be verified. Bounded by the memory that all links share.
    pub(super) arrivals: VecDeque<Arrival>,
    /// Completed segments not yet reported.
    pub(super) gained: Vec<u32>,
    /// Whether the scheduler needs more sources.
    pub(super) searching: bool,
    /// Chunks before this index are no longer needed.
    passed: u32,
    pub(super) over: Option<Result<(), FetchError>>,
}

impl Course {
    pub(super) fn new(
        flight: Arc<Shared>,
        plan: Arc<Plan>,
        exchange: Exchange,
        listener: Listener,
    ) -> Course {
        let options = FetchOptions {
            me: exchange.me(),
            nar: flight.wanted.nar,
            layout: Arc::clone(&plan.layout),
            // Chunks that go to disk cost no memory while a client is slow.
            read_ahead: flight.window.as_ref().map_or(u64::MAX, |_| AHEAD_MAX),
            seed: u64::from_be_bytes(random()),
        };
        let fetch = Fetch::new(exchange.with_peers(|now, _| now), options);
        Course {
            flight,
            plan,
            exchange,
            listener,
            fetch,
            requests: BTreeMap::new(),
            asks: BTreeMap::new(),
            arrivals: VecDeque::new(),
            gained: Vec::new(),
            searching: false,
            passed: 0,
            over: None,
        }
    }

    /// Marks chunks that are already in the store as held.
    pub(super) fn hold(&mut self, chunks: Vec<u32>) {
        self.fetch.hold(chunks.iter().copied());
        let here = chunks.into_iter().map(|chunk| (chunk, Source::Local));
        self.flight.land(here);
        self.gained.extend(self.fetch.held().iter());
        self.flight.complete(self.fetch.held().iter());
        if self.fetch.held().is_full() {
            self.over = Some(Ok(()));
        }
    }

    /// How long until the next tick is due.
    pub(super) fn rest(&self) -> Duration {
        let now = self.exchange.with_peers(|now, _| now);
        let wake = self.fetch.next_wake().unwrap_or(now);
        wake.saturating_sub(now)
    }

    pub(super) fn readers_moved(&mut self) {
        let chunk = self.flight.needed();
        if self.flight.window.is_some() && chunk > self.passed {
            // The only reader is past these chunks.
            self.fetch.hold(self.passed..chunk);
            self.passed = chunk;
        }
        self.step(Event::Reader { chunk });
    }

    /// Handles an answer to a chunk request. Ignores other answers.
    pub(super) fn answer(&mut self, node: NodeId, ask: AskId, answer: Answer) {
        let Some(&request) = self.asks.get(&ask) else {
            return;
        };
        match answer {
            Answer::Chunk { chunk, bytes } => {
                self.answered(request);
                self.arrivals.push_back(Arrival {
                    node,
                    request,
                    chunk,
                    received: bytes,
                });
            }
            Answer::Busy(retry) => {
                self.ended(request);
                self.step(Event::Busy {
                    node,
                    request,
                    retry,
                });
            }
            Answer::NotFound(chunk) => {
                match chunk {
                    Some(_) => self.answered(request),
                    None => self.ended(request),
                }
                self.step(Event::NotFound {
                    node,
                    request,
                    chunk,
                });
            }
            Answer::Error => {
                self.ended(request);
                self.step(Event::Error { node, request });
            }
            // The source's `Have` query reports the disconnect too.
            Answer::Gone => self.ended(request),
            Answer::Have(_) | Answer::Gained(_) | Answer::Others(_) | Answer::Manifest { .. } => {}
        }
    }

    /// Takes the outcome of verifying arrivals.
    pub(super) fn checked(&mut self, checked: Vec<Event>) {
        let (mut landed, mut events) = (Vec::new(), Vec::new());
        for event in checked {
            events.push(event);
            if let Some(&Event::Arrived { node, chunk, .. }) = events.last() {
                let source = match node == BUCKET {
                    true => Source::S3,
                    false => Source::Peer,
                };
                for place in self.plan.places(chunk) {
                    landed.push((place, source));
                    events.extend((place != chunk).then_some(Event::Present { chunk: place }));
                }
            }
        }
        self.flight.land(landed);
        for event in events {
            self.step(event);
        }
        // The first chunk that a reader needs may have changed.
        self.readers_moved();
    }

    /// Notes an answer for one chunk of a request.
    fn answered(&mut self, request: RequestId) {
        match self.requests.get_mut(&request) {
            Some((_, left)) if *left > 1 => *left -= 1,
            _ => self.ended(request),
        }
    }

    /// Forgets a request that gets no more answers.
    fn ended(&mut self, request: RequestId) {
        if let Some((asked, _)) = self.requests.remove(&request) {
            self.asks.remove(&asked.id);
        }
    }

    /// Passes an event to the scheduler and performs the resulting actions.
    pub(super) fn step(&mut self, event: Event) {
        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            let handle = |now, peers: &mut _| self.fetch.handle(now, event, peers);
            for action in self.exchange.with_peers(handle) {
                events.extend(self.act(action));
            }
        }
    }

    /// Performs an action. Returns an immediate failure as an event.
    fn act(&mut self, action: Action) -> Option<Event> {
        match action {
            Action::Request {
                node,
                request,
                ranges,
                deadline,
            } => {
                let left = ranges.iter().map(|range| range.count).sum();
                let question = Question::Chunks {
                    object: self.flight.wanted.object(),
                    ranges,
                    priority: self.flight.priority(),
                    deadline,
                };
                let Some(asked) = self.exchange.ask(node, question, &self.listener) else {
                    return Some(Event::Gone { node });
                };
                self.asks.insert(asked.id, request);
                self.requests.insert(request, (asked, left));
            }
            Action::Cancel { request, .. } => {
                self.requests.remove(&request);
                if self.asks.len() > self.requests.len() + LATE_ASKS_MAX
                    && let Some((&oldest, _)) = self
                        .asks
                        .iter()
                        .find(|(_, of)| !self.requests.contains_key(of))
                {
                    self.asks.remove(&oldest);
                }
            }
            Action::Ban { node, time, why } => match why {
                BanReason::WrongBytes => {
                    let why = "sent bytes that do not match the request";
                    self.exchange.shun(node, time, BanCause::WrongBytes, why);
                }
            },
            Action::Complete { segment } => {
                self.gained.push(segment);
                self.flight.complete([segment]);
            }
            Action::FindSources => self.searching = true,
            Action::Done => self.over = Some(Ok(())),
            Action::Failed(error) => self.over = Some(Err(error)),
        }
        None
    }
}

impl Drop for Course {
    /// Releases the in-flight counts in the peer table. Requests cancel themselves on drop.
    fn drop(&mut self) {
        self.exchange.with_peers(|_, peers| self.fetch.stop(peers));
    }
}

/// Requests that are over and may still be answered.
const LATE_ASKS_MAX: usize = 1024;
