//! Tracks the requests that a download has in flight, and the recent latencies of each tier, which tell when a request
//! is late.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::{RequestId, SourceTier};
use crate::ids::NodeId;

#[derive(Debug)]
pub(super) struct SentRequest {
    pub(super) node: NodeId,
    pub(super) section: u32,
    /// Outstanding chunks, ascending.
    pub(super) chunks: Vec<u32>,
    pub(super) issued_at: Duration,
    /// Whether a second source was sent a request for the same chunks, because the first was late.
    pub(super) hedged: bool,
    /// Whether this is a sample of the round trip: the source was idle when it was sent, and no chunk has arrived yet.
    pub(super) measures_rtt: bool,
}

impl SentRequest {
    pub(super) fn is_waiting_for(&self, chunk: u32) -> bool {
        self.chunks.binary_search(&chunk).is_ok()
    }
}

/// The state of a request after the reply for one of its chunks.
pub(super) enum RequestProgress {
    Partial,
    /// The chunk was the request's last.
    Finished {
        issued_at: Duration,
    },
}

/// All requests of one download, by number. Methods that take a `node` ignore a request that went to another node.
#[derive(Debug, Default)]
pub(super) struct RequestTable {
    pub(super) in_flight: BTreeMap<RequestId, SentRequest>,
    next_id: u32,
    latencies: [LatencyWindow; SourceTier::Paused as usize + 1],
}

impl RequestTable {
    pub(super) fn is_empty(&self) -> bool {
        self.in_flight.is_empty()
    }

    pub(super) fn insert(&mut self, request: SentRequest) -> RequestId {
        let id = RequestId(self.next_id);
        self.next_id = self.next_id.wrapping_add(1);
        self.in_flight.insert(id, request);
        id
    }

    pub(super) fn get_mut(&mut self, id: RequestId, node: NodeId) -> Option<&mut SentRequest> {
        let found = self.in_flight.get_mut(&id);
        found.filter(|request| request.node == node)
    }

    pub(super) fn matching(
        &self,
        predicate: impl Fn(&SentRequest) -> bool,
    ) -> Vec<(RequestId, NodeId)> {
        let all = self.in_flight.iter();
        let found = all.filter(|(_, request)| predicate(request));
        found.map(|(id, request)| (*id, request.node)).collect()
    }

    /// Removes a chunk from a request. `None` if the request was not waiting for it.
    pub(super) fn remove_chunk(
        &mut self,
        id: RequestId,
        node: NodeId,
        chunk: u32,
    ) -> Option<RequestProgress> {
        let chunks = &mut self.get_mut(id, node)?.chunks;
        chunks.remove(chunks.binary_search(&chunk).ok()?);
        if !chunks.is_empty() {
            return Some(RequestProgress::Partial);
        }
        let issued_at = self.in_flight.remove(&id)?.issued_at;
        Some(RequestProgress::Finished { issued_at })
    }

    /// Removes a request and returns its outstanding chunks.
    pub(super) fn take(&mut self, id: RequestId, node: NodeId) -> Option<Vec<u32>> {
        self.get_mut(id, node)?;
        self.in_flight.remove(&id).map(|request| request.chunks)
    }

    pub(super) fn record_latency(&mut self, tier: SourceTier, time: Duration) {
        let latencies = &mut self.latencies[tier as usize];
        if latencies.samples.len() == LATENCY_SAMPLES {
            latencies.samples.pop_front();
        }
        latencies.samples.push_back(time);
        let mut sorted = Vec::from(latencies.samples.clone());
        sorted.sort_unstable();
        latencies.percentile_90 = sorted[sorted.len() * 9 / 10];
    }

    /// The 90th percentile of a tier's request latency.
    pub(super) fn usual_latency(&self, tier: SourceTier) -> Duration {
        self.latencies[tier as usize].percentile_90
    }
}

/// The latencies of the most recent requests to sources of one tier.
#[derive(Debug, Default)]
struct LatencyWindow {
    samples: VecDeque<Duration>,
    percentile_90: Duration,
}

const LATENCY_SAMPLES: usize = 32;
