//! Requests to one member's Nix store: how many run at once, and whether the member is awake.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::control::REQUEST_DEADLINE;
use attic_p2p::ids::NodeId;
use attic_p2p::network::{Network, RequestError};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

use crate::cluster::Mesh;
use crate::cluster::query::{Query, Reply};
use crate::cluster::store_query::{StoreQuery, StoreReply};
use crate::sys::task::spawn;
use crate::transfer::exchange::Exchange;

pub(super) struct Link {
    pub(super) node: NodeId,
    network: Network,
    exchange: Exchange,
    patience: Duration,
    /// A permit for each piece that may be on its way.
    turns: Arc<Semaphore>,
    state: Mutex<State>,
}

struct State {
    /// The number of permits, free or taken.
    window: usize,
    open: usize,
    /// The time since which the member owes an answer and has sent none.
    owes_since: Option<Instant>,
}

impl Link {
    pub(super) fn new(mesh: &Mesh, node: NodeId) -> Link {
        Link {
            node,
            network: mesh.network.clone(),
            exchange: mesh.exchange.clone(),
            patience: mesh.local.config.cluster.deadline.max(PATIENCE_MIN),
            turns: Arc::new(Semaphore::new(1)),
            state: Mutex::new(State {
                window: 1,
                open: 0,
                owes_since: None,
            }),
        }
    }

    /// Unlike a deadline for each request, this does not mistake a busy member for a sleeping one.
    pub(super) fn is_silent(&self) -> bool {
        let since = self.state.lock().owes_since;
        since.is_some_and(|since| since.elapsed() >= self.patience)
    }

    pub(super) async fn fallen_silent(&self) {
        while !self.is_silent() {
            sleep(self.patience / 16).await;
        }
    }

    pub(super) async fn turn(&self) -> OwnedSemaphorePermit {
        let turn = Arc::clone(&self.turns).acquire_owned().await;
        turn.expect("the semaphore stays open")
    }

    /// If this is dropped the request goes on, so that a late answer still counts as a sign of life.
    pub(super) async fn ask(
        self: &Arc<Self>,
        query: StoreQuery,
        turn: Option<OwnedSemaphorePermit>,
    ) -> Option<StoreReply> {
        let request = Arc::clone(self).exchange(query, turn);
        spawn(request).await.ok()?
    }

    async fn exchange(
        self: Arc<Self>,
        query: StoreQuery,
        turn: Option<OwnedSemaphorePermit>,
    ) -> Option<StoreReply> {
        let started = Instant::now();
        {
            let mut state = self.state.lock();
            state.open += 1;
            state.owes_since.get_or_insert(started);
        }
        let reply = request(&self.network, self.node, query).await;
        if reply == Some(StoreReply::Later) {
            // Sitting on the turn keeps all waiting pieces from flooding the member.
            sleep(DELAY_WANTED / 4).await;
        }
        let mut state = self.state.lock();
        state.open -= 1;
        if reply.is_some() {
            state.owes_since = (state.open > 0).then(Instant::now);
        }
        let Some(turn) = turn else { return reply };
        // Enough pieces to fill the line, and so few that look-ups do not queue behind them.
        if started.elapsed() > 2 * DELAY_WANTED && state.window > 1 {
            state.window -= 1;
            turn.forget();
        }
        if let Some(StoreReply::Bytes(bytes)) = &reply {
            let len = bytes.len();
            self.exchange.traffic().received(self.node, len as u64);
            if started.elapsed() < DELAY_WANTED && len >= SAMPLE_LEN && state.window < WINDOW_MAX {
                state.window += 1;
                self.turns.add_permits(1);
            }
        }
        reply
    }
}

/// Repeats a request that either side turned away for being busy.
pub(super) async fn request(
    network: &Network,
    node: NodeId,
    query: StoreQuery,
) -> Option<StoreReply> {
    let (query, started, mut failures) = (Query::Store(query).encode(), Instant::now(), 0);
    while started.elapsed() < REQUEST_DEADLINE {
        let answer = network.request(node, query.clone()).await;
        match answer.map(|bytes| Reply::decode(&bytes)) {
            Ok(Some(Reply::Store(reply))) => return Some(reply),
            Err(RequestError::TooMany) => {}
            Err(RequestError::Failed) if failures < FAILURES_MAX => failures += 1,
            Ok(_) | Err(_) => break,
        }
        sleep(Duration::from_millis(4 << failures)).await;
    }
    None
}

const PATIENCE_MIN: Duration = Duration::from_millis(750);
const DELAY_WANTED: Duration = Duration::from_millis(100);
/// A shorter answer shows nothing about the speed of the line.
const SAMPLE_LEN: usize = 64 << 10;
/// Half of the requests that the network allows to one peer.
const WINDOW_MAX: usize = 8;
const FAILURES_MAX: u32 = 5;
