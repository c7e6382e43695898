//! Takes a download's requests away from stalled sources, and hedges late ones.

use std::cmp::Reverse;
use std::time::Duration;

use super::requests::SentRequest;
use super::sources::ChunkSource;
use super::{
    FetchAction, FetchScheduler, HEDGE_AFTER_MIN, RequestId, STALLED_AFTER, SourceTier, WAIT_MAX,
    WINDOW_SECTIONS,
};
use crate::ids::NodeId;
use crate::peer_stats::PeerTable;

impl FetchScheduler {
    /// Cancels the requests of stalled sources and those past their deadline, then hedges late ones.
    pub(super) fn check_stalls(&mut self, now: Duration, peers: &mut PeerTable) {
        for node in self.sources.nodes() {
            if self.has_recovered(now, &node, peers) {
                self.sources.set_stalled_at(node, None);
            }
        }
        for node in self.find_stalled_sources(now, peers) {
            if self.is_worth_cancelling(now, node, peers) {
                self.cancel_requests_to(node, peers);
                self.sources.set_stalled_at(node, Some(now));
            }
        }
        let expired = |sent: &SentRequest| sent.issued_at + WAIT_MAX <= now;
        for (id, node) in self.requests.matching(expired) {
            self.actions.push(FetchAction::Cancel { node, request: id });
            self.drop_request(node, id, peers);
            self.count_error(now, node, peers);
        }
        for (id, node) in self.late_requests(now) {
            self.hedge(now, id, node, peers);
        }
    }

    /// Whether a stalled source has been heard since. One that is merely slow is heard at once, and so needs a pause.
    fn has_recovered(&self, now: Duration, node: &NodeId, peers: &PeerTable) -> bool {
        let Some(source) = self.sources.get(node) else {
            return false;
        };
        source.stalled_at.is_some_and(|at| {
            let link = peers.snapshot(now, node).link;
            now >= at + STALL_PAUSE && link.last_progress_at() > at
        })
    }

    /// The sources that have open requests and are silent.
    ///
    /// While another source delivers, a shorter silence suffices. Hedging would not be enough then: a download may
    /// request only `hedge_budget` bytes twice, which does not cover several sources that fall silent at once.
    fn find_stalled_sources(&self, now: Duration, peers: &PeerTable) -> Vec<NodeId> {
        let is_any_delivering = self.sources.iter().any(|(node, source)| {
            is_responsive(source, now) && peers.snapshot(now, node).goodput > 0
        });
        let has_stalled = |(node, source): &(&NodeId, &ChunkSource)| {
            let mut timeout = STALLED_AFTER;
            // The bucket keeps its time, because it gets requests only for sections that no peer can send instead.
            if is_any_delivering && source.tier != SourceTier::Origin {
                let usual = self.requests.usual_latency(source.tier) * LATE_FACTOR;
                timeout = usual.clamp(STALLED_AFTER_MIN, STALLED_AFTER);
            }
            // A source that is known to be slow gets the time that its chunks take.
            let goodput = peers.snapshot(now, node).goodput;
            source.is_silent(now, chunk_time(goodput).clamp(timeout, STALLED_AFTER_MAX))
        };
        let stalled = self.sources.iter().filter(has_stalled);
        stalled.map(|(node, _)| *node).collect()
    }

    /// Whether to cancel the requests at `node`. Requests are never lost on the way, so cancelling helps only if
    /// another source is quicker.
    fn is_worth_cancelling(&self, now: Duration, node: NodeId, peers: &PeerTable) -> bool {
        let in_flight = self.requests.in_flight.values();
        let mut requests = in_flight.filter(|request| request.node == node);
        // `may_move_request` delays a move to a farther source, and any move while many nodes queue at a local source.
        requests.any(|request| {
            self.sources.iter().any(|(other, source)| {
                *other != node
                    && self.may_move_request(now, request, source.tier, peers)
                    && source.have.contains(request.section)
                    && self.is_outrun(now, request, other, peers)
            })
        })
    }

    /// Whether `other` is clearly quicker: it could have delivered the chunks during the current source's silence, or
    /// many times since the request was sent. Neither holds if this node's uplink is the bottleneck for all sources.
    fn is_outrun(
        &self,
        now: Duration,
        request: &SentRequest,
        other: &NodeId,
        peers: &PeerTable,
    ) -> bool {
        let other = peers.snapshot(now, other);
        let Some(needed) = other.time_for(now, self.layout.len_of(&request.chunks)) else {
            return false;
        };
        let age = now.saturating_sub(request.issued_at);
        let link = peers.snapshot(now, &request.node).link;
        let silence = link.silence(now, request.issued_at);
        // `needed` is only a round trip for an unmeasured source, so the request must have been silent, or be old.
        if other.goodput == 0 {
            return silence >= needed.max(HEDGE_AFTER_MIN) || age >= STALLED_AFTER_MAX;
        }
        silence >= needed || age >= needed * OUTRUN_FACTOR
    }

    /// The late, unhedged requests that the reading client needs soon, or all of them once nothing is left to request.
    fn late_requests(&self, now: Duration) -> Vec<(RequestId, NodeId)> {
        let first = self.reader_section();
        let is_all_requested = self.is_all_requested();
        self.requests.matching(|request| {
            let soon = (first..first.saturating_add(WINDOW_SECTIONS)).contains(&request.section);
            (soon || is_all_requested) && !request.hedged && self.is_late(now, request)
        })
    }

    /// Whether a request is older than is usual for its tier, or several times as old if its source is still sending.
    fn is_late(&self, now: Duration, request: &SentRequest) -> bool {
        let Some(source) = self.sources.get(&request.node) else {
            return false;
        };
        let usual = self
            .requests
            .usual_latency(source.tier)
            .max(HEDGE_AFTER_MIN);
        let age = now.saturating_sub(request.issued_at);
        let quiet = now.saturating_sub(source.active_at) >= HEDGE_AFTER_MIN;
        age > usual * if quiet { 1 } else { LATE_FACTOR }
    }

    /// Requests the outstanding chunks of a request from a second source, as far as the hedging budget allows.
    fn hedge(&mut self, now: Duration, id: RequestId, first: NodeId, peers: &mut PeerTable) {
        let request = &self.requests.in_flight[&id];
        let mut bytes = 0;
        let affordable = |chunk: &u32| {
            bytes += self.layout.chunk_len(*chunk);
            bytes <= self.hedge_budget
        };
        let outstanding = request.chunks.iter().copied();
        let unhedged = outstanding.filter(|chunk| self.chunks.request_count(*chunk) == 1);
        let chunks: Vec<u32> = unhedged.take_while(affordable).collect();
        if !chunks.is_empty()
            && let Some(second) = self.second_source(now, request, peers)
            && self.is_outrun(now, request, &second, peers)
            && let Some(request) = self.requests.get_mut(id, first)
        {
            request.hedged = true;
            let bytes = self.layout.len_of(&chunks);
            self.hedge_budget -= bytes;
            self.stats.hedged += bytes;
            self.send_request(now, second, chunks, true, peers);
        }
    }

    /// The best other source that is responsive. Within a tier, one that has already delivered is preferred.
    fn second_source(
        &self,
        now: Duration,
        late: &SentRequest,
        peers: &PeerTable,
    ) -> Option<NodeId> {
        // While several nodes download this NAR and divide its sections among themselves, they all wait for the sources
        // that have the complete NAR. Those then have no capacity for duplicate requests.
        let is_download_divided = self.rendezvous.rank_max.is_some();
        let is_eligible = |(node, source): &(&NodeId, &ChunkSource)| {
            **node != late.node
                && self.may_move_request(now, late, source.tier, peers)
                && !(is_download_divided && source.is_complete)
                && is_responsive(source, now)
                && source.have.contains(late.section)
        };
        let fit = self.sources.iter().filter(is_eligible);
        let snapshots = fit
            .map(|(node, source)| (source.tier, peers.snapshot(now, node), *node))
            .filter(|(_, snapshot, _)| !snapshot.banned);
        let best =
            snapshots.max_by_key(|(tier, peer, _)| (Reverse(*tier), peer.goodput > 0, peer.score));
        best.map(|(_, _, node)| node)
    }
}

fn is_responsive(source: &ChunkSource, now: Duration) -> bool {
    source.is_ready(now) && !source.is_silent(now, HEDGE_AFTER_MIN)
}

/// How long [`LARGE_CHUNK_LEN`] bytes take at this goodput; zero if the goodput is unknown.
fn chunk_time(goodput: u64) -> Duration {
    match goodput {
        0 => Duration::ZERO,
        _ => Duration::from_micros((LARGE_CHUNK_LEN * 1_000_000).div_ceil(goodput)),
    }
}

/// A request is outrun if another source would be this many times as fast. TCP never shares an uplink so unevenly.
const OUTRUN_FACTOR: u32 = 8;
/// A source that has stalled gets no new requests for this long, even if it is heard.
const STALL_PAUSE: Duration = Duration::from_secs(2);
/// After this many times the usual latency, a silent source has stalled, and a request at a sending one is late.
const LATE_FACTOR: u32 = 4;
/// The length of two maximal chunks. A source has not stalled until it is silent for the time that these take.
const LARGE_CHUNK_LEN: u64 = 1 << 20;
const STALLED_AFTER_MIN: Duration = Duration::from_millis(250);
const STALLED_AFTER_MAX: Duration = Duration::from_secs(10);
