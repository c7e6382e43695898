//! The one owner of "is this peer alive?", which all connections and requests to a peer share.
//!
//! [`Progress`] has the rule. This module gives it a clock, and lets tasks wait by it.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use thiserror::Error;
use tokio::time::{Instant, sleep_until};

use crate::ids::NodeId;
use crate::progress::Progress;
use crate::request_queue::RequestQueue;

/// The links of a node. One lasts as long as a connection or a caller holds it. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Links {
    epoch: Instant,
    by_node: Arc<Mutex<BTreeMap<NodeId, Weak<LinkState>>>>,
}

/// The link to one peer. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Link {
    links: Links,
    state: Arc<LinkState>,
}

#[derive(Debug, Default)]
struct LinkState {
    progress: Mutex<Progress>,
    requests: RequestQueue,
}

/// A link was silent for too long, or stayed below the lowest rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the link makes no progress")]
pub struct Stalled;

impl Default for Links {
    fn default() -> Links {
        Links {
            epoch: Instant::now(),
            by_node: Arc::default(),
        }
    }
}

impl Links {
    /// The link to a node. It is silent while the node is not connected.
    pub fn to(&self, node: NodeId) -> Link {
        let mut by_node = self.by_node.lock();
        let state = by_node
            .get(&node)
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| {
                let state = Arc::default();
                by_node.retain(|_, state| state.strong_count() > 0);
                by_node.insert(node, Arc::downgrade(&state));
                state
            });
        Link {
            links: self.clone(),
            state,
        }
    }

    /// The present time, as each [`Progress`] counts it.
    pub fn now(&self) -> Duration {
        self.epoch.elapsed()
    }

    /// Whether any link [is congested](Progress::is_congested).
    pub fn is_congested(&self) -> bool {
        self.by_node
            .lock()
            .values()
            .filter_map(Weak::upgrade)
            .any(|link| link.progress.lock().is_congested(self.now()))
    }

    /// Like [`Link::wait`], for an answer that any of `nodes` may give.
    pub async fn wait<T>(
        &self,
        nodes: &[NodeId],
        patience: Duration,
        answer: impl Future<Output = T>,
    ) -> Result<T, Stalled> {
        let links: Vec<Link> = nodes.iter().map(|node| self.to(*node)).collect();
        unless(
            join_all(links.iter().map(|link| link.stalled(patience))),
            answer,
        )
        .await
    }
}

impl Link {
    /// Waits for `answer` as long as the link makes progress, on this request or on any other.
    ///
    /// **Errors**: [`Stalled`] after a silence of `patience` beyond the line's delay, or below the lowest rate.
    pub async fn wait<T>(
        &self,
        patience: Duration,
        answer: impl Future<Output = T>,
    ) -> Result<T, Stalled> {
        unless(self.stalled(patience), answer).await
    }

    /// Whether a [`Link::wait`] that began at `since` would give up now.
    pub fn is_stalled(&self, since: Instant, patience: Duration) -> bool {
        self.stalls_at(since, patience) <= Instant::now()
    }

    /// The time since the last progress, less the line's delay.
    pub fn silence(&self) -> Duration {
        self.progress().silence(self.links.now(), Duration::ZERO)
    }

    /// A snapshot, which takes the node's other links into account.
    pub fn progress(&self) -> Progress {
        let mut progress = *self.state.progress.lock();
        if !progress.is_far() {
            return progress;
        }
        for other in self.links.by_node.lock().values().filter_map(Weak::upgrade) {
            if !Arc::ptr_eq(&other, &self.state) {
                progress.beside(&other.progress.lock());
            }
        }
        progress
    }

    pub(crate) fn answered(&self, bytes: usize) {
        self.state
            .progress
            .lock()
            .answered(self.links.now(), bytes as u64);
    }

    pub(crate) fn received(&self, bytes: usize) {
        self.state
            .progress
            .lock()
            .received(self.links.now(), bytes as u64);
    }

    pub(crate) fn moved(&self, since: Instant) {
        self.state
            .progress
            .lock()
            .moved(self.links.now(), since.elapsed());
    }

    pub(crate) fn pinged(&self, round_trip: Duration) {
        self.state.progress.lock().pinged(round_trip);
    }

    pub(crate) fn requests(&self) -> &RequestQueue {
        &self.state.requests
    }

    async fn stalled(&self, patience: Duration) {
        let since = Instant::now();
        while !self.is_stalled(since, patience) {
            sleep_until(self.stalls_at(since, patience)).await;
        }
    }

    fn stalls_at(&self, since: Instant, patience: Duration) -> Instant {
        let epoch = self.links.epoch;
        epoch
            + self
                .progress()
                .stalls_at(self.links.now(), since - epoch, patience)
    }
}

async fn unless<T>(stalled: impl Future, answer: impl Future<Output = T>) -> Result<T, Stalled> {
    tokio::select! {
        biased;
        answer = answer => Ok(answer),
        _ = stalled => Err(Stalled),
    }
}
