//! Requests to one member's Nix store: how many run at once, and whether the member is awake.

use attic_p2p::control::REQUEST_DEADLINE;

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::NodeId;
use attic_p2p::network::Network;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

use crate::cluster::network::nix_store_query::{StoreQuery, StoreReply};
use crate::cluster::requests::nix_store_request::send_store_query;
use crate::exchange::Exchange;
use crate::exchange::link_speed::{Answer, LinkSpeed};
use crate::nix_store::archive::PIECE_LEN;
use crate::sys::task::spawn;

pub(super) struct Link {
    pub(super) node: NodeId,
    network: Network,
    exchange: Exchange,
    timeout: Duration,
    /// A permit for each piece that may be on its way.
    permits: Arc<Semaphore>,
    /// For pieces that are too short to fill the line, or to show its speed.
    short_permits: Arc<Semaphore>,
    state: Mutex<State>,
}

struct State {
    /// The number of permits, free or taken.
    window: usize,
    open: usize,
    /// The time since which a request is open and no answer has come.
    waiting_since: Option<Instant>,
}

impl Link {
    pub(super) fn new(
        node: NodeId,
        network: Network,
        exchange: Exchange,
        deadline: Duration,
    ) -> Link {
        Link {
            node,
            network,
            exchange,
            timeout: deadline.max(TIMEOUT_MIN),
            permits: Arc::new(Semaphore::new(1)),
            short_permits: Arc::new(Semaphore::new(SHORT_MAX)),
            state: Mutex::new(State {
                window: 1,
                open: 0,
                waiting_since: None,
            }),
        }
    }

    /// Unlike a deadline for each request, this does not mistake a busy member for a sleeping one.
    pub(super) fn is_silent(&self) -> bool {
        self.is_silent_for(self.timeout)
    }

    /// Whether it has been silent for as long as a request may take.
    pub(super) fn is_asleep(&self) -> bool {
        self.is_silent_for(REQUEST_DEADLINE.max(self.timeout))
    }

    fn is_silent_for(&self, time: Duration) -> bool {
        let since = self.state.lock().waiting_since;
        since.is_some_and(|since| since.elapsed() >= time)
    }

    pub(super) async fn fallen_silent(&self) {
        while !self.is_silent() {
            sleep(self.timeout / 16).await;
        }
    }

    pub(super) async fn permit(&self, piece_len: u64) -> OwnedSemaphorePermit {
        let is_short = piece_len < SAMPLE_LEN as u64;
        let permits = if is_short {
            &self.short_permits
        } else {
            &self.permits
        };
        let permit = Arc::clone(permits).acquire_owned().await;
        permit.expect("the semaphore stays open")
    }

    /// If this is dropped the request goes on, so that a late answer still counts as a sign of life.
    pub(super) async fn send(
        self: &Arc<Self>,
        query: StoreQuery,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Option<StoreReply> {
        let request = Arc::clone(self).exchange(query, permit);
        spawn(request).await.ok()?
    }

    async fn exchange(
        self: Arc<Self>,
        query: StoreQuery,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Option<StoreReply> {
        let started = Instant::now();
        {
            let mut state = self.state.lock();
            state.open += 1;
            state.waiting_since.get_or_insert(started);
        }
        let reply = send_store_query(&self.network, self.node, query).await;
        if reply == Some(StoreReply::Later) {
            // Holding the permit keeps all waiting pieces from flooding the member.
            sleep(DELAY_WANTED / 4).await;
        }
        let mut state = self.state.lock();
        state.open -= 1;
        if reply.is_some() {
            state.waiting_since = (state.open > 0).then(Instant::now);
        }
        let len = match &reply {
            Some(StoreReply::Bytes(bytes) | StoreReply::Delta(bytes)) if permit.is_some() => {
                bytes.len()
            }
            _ => 0,
        };
        let is_delta = matches!(reply, Some(StoreReply::Delta(_)));
        if len > 0 {
            let answer = Answer {
                len: len as u64,
                is_delta,
                asked_at: started.into_std(),
            };
            self.exchange.traffic().received(self.node, answer.len);
            self.exchange.traffic().answered(self.node, answer);
        }
        let Some(permit) = permit.filter(|permit| Arc::ptr_eq(permit.semaphore(), &self.permits))
        else {
            return reply;
        };
        // Enough pieces to fill the line, and so few that look-ups do not queue behind them.
        let (speed, round_trip) = self.exchange.link_to(&self.node).unwrap_or_default();
        // A request opens a stream, which takes a round trip of its own.
        let delay_wanted = DELAY_WANTED + 2 * round_trip.unwrap_or_default().min(ROUND_TRIP_MAX);
        if started.elapsed() > 2 * delay_wanted && state.window > 1 {
            state.window -= 1;
            permit.forget();
        }
        let may_grow = len >= SAMPLE_LEN || (is_delta && state.window < safe_window(speed));
        if started.elapsed() < delay_wanted && may_grow && state.window < WINDOW_MAX {
            state.window += 1;
            self.permits.add_permits(1);
        }
        reply
    }
}

/// The pieces that would arrive in time even if none of them compressed. Short deltas may be followed
/// by such pieces.
fn safe_window(speed: LinkSpeed) -> usize {
    let in_time = |rate| rate * REQUEST_DEADLINE.as_secs() / 2 / PIECE_LEN;
    speed.rate().map_or(2, in_time) as usize
}

const TIMEOUT_MIN: Duration = Duration::from_millis(750);
const DELAY_WANTED: Duration = Duration::from_millis(100);
/// A longer round trip is that of a full queue.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(200);
/// A shorter answer shows nothing about the speed of the line.
const SAMPLE_LEN: usize = 64 << 10;
/// Half of the requests that the network allows to one peer.
const WINDOW_MAX: usize = 8;
const SHORT_MAX: usize = 4;
