//! Tracks the chunk requests that one NAR download has in flight, and how long recent ones took.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::{RequestId, Tier};
use crate::ids::NodeId;

#[derive(Debug)]
pub(super) struct Request {
    pub(super) node: NodeId,
    pub(super) section: u32,
    /// Outstanding chunks, ascending.
    pub(super) chunks: Vec<u32>,
    pub(super) issued: Duration,
    /// Another request covers the same chunks.
    pub(super) hedged: bool,
    /// Usable as a round-trip sample: the source was idle when it was sent, and no chunk has
    /// arrived yet.
    pub(super) measures_rtt: bool,
}

impl Request {
    pub(super) fn waits_for(&self, chunk: u32) -> bool {
        self.chunks.binary_search(&chunk).is_ok()
    }
}

/// The state of a request after the reply for one of its chunks.
pub(super) enum Settled {
    Chunk,
    /// The chunk was the request's last.
    Request {
        issued: Duration,
    },
}

/// All requests of one download, by number.
#[derive(Debug, Default)]
pub(super) struct Requests {
    pub(super) live: BTreeMap<RequestId, Request>,
    next: u32,
    times: [Times; Tier::Paused as usize + 1],
}

impl Requests {
    pub(super) fn is_empty(&self) -> bool {
        self.live.is_empty()
    }

    pub(super) fn insert(&mut self, request: Request) -> RequestId {
        let id = RequestId(self.next);
        self.next = self.next.wrapping_add(1);
        self.live.insert(id, request);
        id
    }

    pub(super) fn get_mut(&mut self, id: RequestId, node: NodeId) -> Option<&mut Request> {
        self.live.get_mut(&id).filter(|found| found.node == node)
    }

    pub(super) fn matching(&self, wanted: impl Fn(&Request) -> bool) -> Vec<(RequestId, NodeId)> {
        let found = self.live.iter().filter(|(_, request)| wanted(request));
        found.map(|(id, request)| (*id, request.node)).collect()
    }

    /// Removes a chunk from a request. `None` if the request was not waiting for it.
    pub(super) fn settle(&mut self, id: RequestId, node: NodeId, chunk: u32) -> Option<Settled> {
        let chunks = &mut self.get_mut(id, node)?.chunks;
        chunks.remove(chunks.binary_search(&chunk).ok()?);
        if !chunks.is_empty() {
            return Some(Settled::Chunk);
        }
        let issued = self.live.remove(&id)?.issued;
        Some(Settled::Request { issued })
    }

    /// Removes a request and returns its outstanding chunks.
    pub(super) fn take(&mut self, id: RequestId, node: NodeId) -> Option<Vec<u32>> {
        self.get_mut(id, node)?;
        self.live.remove(&id).map(|request| request.chunks)
    }

    /// Records the latency of a finished request.
    pub(super) fn took(&mut self, tier: Tier, time: Duration) {
        let times = &mut self.times[tier as usize];
        if times.last.len() == TIMES_KEPT {
            times.last.pop_front();
        }
        times.last.push_back(time);
        let mut sorted = Vec::from(times.last.clone());
        sorted.sort_unstable();
        times.percentile_90 = sorted[sorted.len() * 9 / 10];
    }

    /// The 90th percentile of a tier's request latency.
    pub(super) fn usual(&self, tier: Tier) -> Duration {
        self.times[tier as usize].percentile_90
    }
}

/// The latencies of the most recent requests to sources of one tier.
#[derive(Debug, Default)]
struct Times {
    last: VecDeque<Duration>,
    percentile_90: Duration,
}

const TIMES_KEPT: usize = 32;
