//! Chooses the next section of a NAR to request, and its source.
//!
//! The few sections that the reading client needs next, the *window*, come first. Ranks and intents leave some sections
//! to other nodes that fetch the same NAR.

use std::time::Duration;

use super::chunks::to_ranges;
use super::requests::SentRequest;
use super::sources::ChunkSource;
use super::{
    ACTIVE_SOURCES_MAX, FetchAction, FetchScheduler, SourceTier, WAIT_MAX, WINDOW_SECTIONS,
};
use crate::ids::NodeId;
use crate::peer_stats::{DownloadUrgency, PeerSnapshot, PeerTable};

struct CandidateSource {
    node: NodeId,
    /// How much this source is preferred for the next request; higher is better.
    score: u64,
    /// The size in bytes of its next request, which asks for some or all chunks of one section.
    block_len: u64,
    /// Nearer sources. This source gets no request for a section that one of them has.
    preferred: Vec<NodeId>,
}

impl FetchScheduler {
    /// Sends requests until the sources are saturated, or nothing is left that they may be asked for.
    pub(super) fn schedule(&mut self, now: Duration, peers: &mut PeerTable) {
        self.update_rendezvous(now, peers);
        loop {
            let candidates = self.available_sources(now, peers);
            if candidates.is_empty() {
                return;
            }
            let Some(section) = self.next_section(now, &candidates) else {
                return;
            };
            let Some(chosen) = self.choose_source(now, section, &candidates) else {
                return;
            };
            let chunks = self.chunks.next_block(section, chosen.block_len);
            let tier = self.sources.tier(&chosen.node);
            if tier.is_some_and(SourceTier::is_far) {
                self.intents.add_own(section);
            }
            self.send_request(now, chosen.node, chunks, false, peers);
        }
    }

    /// Incomplete sections within the read-ahead limit.
    pub(super) fn needed(&self) -> impl Iterator<Item = u32> + '_ {
        let missing = (0..self.layout.sections()).filter(|s| !self.stored().contains(*s));
        missing.filter(|section| self.is_within_read_ahead(*section))
    }

    /// Sends one request for chunks of one section. A `hedge` repeats chunks that another source is late with.
    pub(super) fn send_request(
        &mut self,
        now: Duration,
        node: NodeId,
        chunks: Vec<u32>,
        hedge: bool,
        peers: &mut PeerTable,
    ) {
        let Some(&first) = chunks.first() else {
            return;
        };
        let bytes = self.layout.len_of(&chunks);
        for chunk in &chunks {
            self.chunks.add_request(*chunk);
        }
        let measures_rtt = peers.snapshot(now, &node).outstanding == 0;
        peers.record_request(now, node, bytes);
        self.sources.add_in_flight(now, node, bytes);
        let ranges = to_ranges(&chunks);
        let request = self.requests.insert(SentRequest {
            node,
            section: self.layout.section_of(first),
            chunks,
            issued_at: now,
            hedged: hedge,
            measures_rtt,
        });
        self.actions.push(FetchAction::Request {
            node,
            request,
            ranges,
            deadline: WAIT_MAX,
        });
    }

    /// The reader's section, or the last section if the reader is done.
    pub(super) fn reader_section(&self) -> u32 {
        let last = self.layout.chunk_count() - 1;
        self.layout.section_of(self.reader_chunk.min(last))
    }

    fn is_within_read_ahead(&self, section: u32) -> bool {
        let begin = self.layout.offset(self.layout.chunks_of(section).start);
        let reader = self.layout.offset(self.reader_chunk);
        begin < reader.saturating_add(self.read_ahead) || section == self.reader_section()
    }

    /// The sources that can take a request, and for which no more urgent download waits (`is_outranked`). An idle one
    /// needs one of the `ACTIVE_SOURCES_MAX` slots. While this node ranks first for a section, other nodes wait for it
    /// to fetch that section from a complete source, so one slot is reserved for such a source.
    fn available_sources(&self, now: Duration, peers: &PeerTable) -> Vec<CandidateSource> {
        let reserved_slots = usize::from(self.rendezvous.has_own_section);
        let is_active =
            |source: &&ChunkSource| source.in_flight > 0 && now < source.active_at + SILENT_AFTER;
        let active = |complete: bool| {
            let sources = self.sources.iter().map(|(_, source)| source);
            let of_kind = sources.filter(|source| source.is_complete == complete);
            of_kind.filter(is_active).count()
        };
        let active_complete = active(true);
        let active_partial = active(false);
        let candidates = self.sources.iter().filter(|(_, source)| {
            let has_slot = source.is_complete && active_complete < reserved_slots
                || active_complete.max(reserved_slots) + active_partial < ACTIVE_SOURCES_MAX;
            source.retry_at <= now && (source.in_flight > 0 || has_slot)
        });
        let snapshots = candidates.map(|(node, _)| (*node, peers.snapshot(now, node)));
        let open = snapshots.filter(|(node, peer)| {
            !peer.banned && self.has_turn(peer) && !peers.is_outranked(self.urgency, node)
        });
        open.map(|(node, snapshot)| CandidateSource {
            node,
            score: snapshot.score,
            block_len: block_len(&snapshot),
            preferred: self.sources_preferred_to(now, &node, peers),
        })
        .collect()
    }

    /// Whether a peer may get a request. A download with nothing in flight may exceed the peer's limit, or large ones
    /// would starve it: always if a client waits, and for a prefetch (`Ahead`) only while the limit is not yet reached.
    fn has_turn(&self, peer: &PeerSnapshot) -> bool {
        let may_begin = match self.urgency {
            DownloadUrgency::Client | DownloadUrgency::Replaceable => true,
            DownloadUrgency::Ahead => peer.goodput > 0 && peer.outstanding < peer.in_flight_max,
            DownloadUrgency::Copy => false,
        };
        has_capacity(peer) || (may_begin && self.requests.is_empty())
    }

    /// Queues this download at the peers whose capacity it waits for, so that less urgent downloads yield to it.
    pub(super) fn requeue(&mut self, now: Duration, peers: &mut PeerTable) {
        self.leave_queues(peers);
        if self.is_finished {
            return;
        }
        for (node, source) in self.sources.iter() {
            let is_requestable = |section| {
                self.chunks.open_chunk_count(section) > 0
                    && source.have.contains(section)
                    && !self.intents.is_left_to_neighbour(now, section)
            };
            let must_wait =
                !has_capacity(&peers.snapshot(now, node)) || peers.is_outranked(self.urgency, node);
            if must_wait && source.is_ready(now) && self.needed().any(is_requestable) {
                peers.enqueue(self.urgency, *node);
                self.queue_entries.push((self.urgency, *node));
            }
        }
    }

    pub(super) fn leave_queues(&mut self, peers: &mut PeerTable) {
        for (urgency, node) in self.queue_entries.drain(..) {
            peers.dequeue(urgency, node);
        }
    }

    /// The most urgent section with open chunks that a candidate can serve.
    fn next_section(&self, now: Duration, candidates: &[CandidateSource]) -> Option<u32> {
        let head = self.reader_section();
        let window_end = head.saturating_add(WINDOW_SECTIONS);
        let window = head..window_end.min(self.layout.sections());
        let requestable = |&section: &u32| {
            let may_serve = |source: &CandidateSource| self.may_request(now, source, section);
            self.chunks.open_chunk_count(section) > 0
                && self.is_within_read_ahead(section)
                && candidates.iter().any(may_serve)
        };
        window.clone().find(requestable).or_else(|| {
            let others = (0..window.start).chain(window.end..self.layout.sections());
            others
                .filter(requestable)
                .min_by_key(|at| self.section_priority(*at))
        })
    }

    /// The sort key of a section beyond the window. Started sections come first, since only finished ones can be
    /// shared with peers. Then come those with the fewest sources, with random tie-breaking.
    fn section_priority(&self, section: u32) -> (bool, u16, u64) {
        let untouched = !self.chunks.is_started(section);
        let holders = self.sources.usable_source_count(section);
        (untouched, holders, self.random.tie_breaker(section))
    }

    /// The better of two random sources. Always taking the best would send all nodes to the same peer.
    fn choose_source<'a>(
        &mut self,
        now: Duration,
        section: u32,
        candidates: &'a [CandidateSource],
    ) -> Option<&'a CandidateSource> {
        let fit = candidates
            .iter()
            .filter(|candidate| self.may_request(now, candidate, section));
        let mut fit: Vec<&CandidateSource> = fit.collect();
        let mut draw = || (!fit.is_empty()).then(|| fit.swap_remove(self.random.index(fit.len())));
        let one = draw()?;
        draw().filter(|other| other.score > one.score).or(Some(one))
    }

    /// Whether a source may get a request for a section: not if a nearer one has it, or another node fetches it first.
    fn may_request(&self, now: Duration, candidate: &CandidateSource, section: u32) -> bool {
        let Some(source) = self.sources.get(&candidate.node) else {
            return false;
        };
        let usable = !source.is_stalled() || self.sources.usable_source_count(section) == 0;
        let mut nearer = candidate
            .preferred
            .iter()
            .filter_map(|near| self.sources.get(near));
        usable
            && source.have.contains(section)
            && self.is_allowed_by_rank(source, section)
            && !(source.tier.is_far() && self.intents.is_left_to_neighbour(now, section))
            && !nearer.any(|near| near.have.contains(section))
    }
}

/// Whether a peer can take another request. An unmeasured peer gets one at a time: if it never responds, its requests
/// must be repeated to other sources, and a download may request only a small share of its bytes twice.
pub(super) fn has_capacity(snapshot: &PeerSnapshot) -> bool {
    let in_flight = snapshot.outstanding;
    in_flight == 0
        || (snapshot.goodput > 0 && in_flight + block_len(snapshot) <= snapshot.in_flight_max)
}

/// The bytes of one request: half the peer's limit, so that one request is queued while another is served.
fn block_len(snapshot: &PeerSnapshot) -> u64 {
    match snapshot.goodput {
        0 => BLOCK_MIN,
        _ if snapshot.outstanding >= snapshot.in_flight_max => BLOCK_MIN,
        _ => (snapshot.in_flight_max / 2).min(BLOCK_MAX),
    }
}

/// The bounds of one request, in bytes.
const BLOCK_MIN: u64 = 128 << 10;
const BLOCK_MAX: u64 = 4 << 20;
/// A source with outstanding requests stops counting as active after this much silence.
const SILENT_AFTER: Duration = Duration::from_millis(100);
