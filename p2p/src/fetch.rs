//! Chooses the source for each chunk of a NAR, and when to stop waiting for it.
//!
//! A [`FetchScheduler`] plans the download of one NAR from any number of sources, which are peers or the bucket. It
//! does no I/O: it takes events and the time, returns actions, and draws its randomness from a seed. The caller moves
//! the bytes, verifies every chunk before it reports it, and keeps looking for sources.
//!
//! - A client reads in order, so the [`WINDOW_SECTIONS`] sections at its position are fetched first, in order. The
//!   others, up to the caller's read-ahead limit, are fetched rarest first, and the seed breaks ties. Nodes that fetch
//!   the same NAR thus get different sections, and can trade them.
//! - A request covers some chunks of one section. [`PeerTable`] bounds the bytes in flight per peer, and
//!   [`ACTIVE_SOURCES_MAX`] the number of peers. The better of two random sources gets the request, so that nodes with
//!   the same information do not all choose the same peer.
//! - Downloads share a peer by [`DownloadUrgency`]. A request that is queued behind others does not count as late: a
//!   source counts as working while bytes arrive on its link, for whichever request.
//! - A late request that the reader needs is *hedged*, or repeated at a second source, within [`HEDGE_PERCENT`] of the
//!   NAR's bytes. A stalled source is avoided until it is heard again. A source of wrong bytes is banned.
//! - In a flash crowd (at least as many peers fetching the NAR as having all of it), rendezvous hashing picks one node
//!   to fetch each section that none of them has yet. The others take over if it makes no progress.
//! - Near sources come before far ones, by their [`SourceTier`]. A node announces an intent for the sections that it
//!   requests from a far source. Its neighbours wait for those, so that each crosses their shared line once.
//!
//! Times are durations since any fixed moment. All state is bounded by the number of chunks,
//! [`SOURCES_MAX`] and the bytes that may be in flight.

mod chunks;
mod event;
mod flash_crowd; // Divides the sections among the nodes that fetch at once.
mod intents; // Tracks which sections this node and its neighbours are fetching from afar.
mod nearest; // Prefers near sources, and announces intents.
mod rendezvous; // Stores this node's rank in the crowd.
mod requests;
mod schedule;
mod sources;
mod stalls; // Cancels stalled requests, and hedges late ones.
mod starvation; // Gives up when no chunk can be expected.

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use attic_store::NarHash;
use attic_store::split_mix::SplitMix64;

use crate::fetch::chunks::ChunkStates;
use crate::fetch::intents::SectionIntentTable;
use crate::fetch::rendezvous::RendezvousRanking;
use crate::fetch::requests::{RequestProgress, RequestTable};
use crate::fetch::sources::SourceTable;
use crate::ids::NodeId;
use crate::peer_stats::{DownloadUrgency, PeerTable};
use crate::wire::{HeldSections, NarLayout, SectionSet};

pub use event::{FetchAction, FetchError, FetchEvent, FetchStats, RequestId, SourceTier};
pub use intents::INTENT_LIFETIME;
pub use sources::SOURCES_MAX;

/// The number of sections, from the reader's position on, that are fetched strictly in order.
pub const WINDOW_SECTIONS: u32 = 4;
/// The most sources that have requests for one NAR at a time.
pub const ACTIVE_SOURCES_MAX: usize = 6;
/// The percentage of a NAR's bytes that may be requested twice.
pub const HEDGE_PERCENT: u64 = 3;
/// The minimum age of a request before it is repeated at a second source.
pub const HEDGE_AFTER_MIN: Duration = Duration::from_millis(50);
/// A source has stalled if it has open requests and sends nothing for this long.
pub const STALLED_AFTER: Duration = Duration::from_secs(1);
/// A download fails if no source has any needed section for this long.
pub const NO_SOURCE_AFTER: Duration = Duration::from_secs(5);
/// A client's download fails if no chunk arrives for this long, however busy its sources are. Nix waits five minutes.
pub const WAIT_MAX: Duration = Duration::from_mins(4);

#[derive(Clone, Debug)]
pub struct FetchOptions {
    pub me: NodeId,
    pub nar: NarHash,
    /// How the NAR is divided into chunks and sections.
    pub layout: Arc<NarLayout>,
    /// Compressed bytes that may be fetched beyond the chunk that the client reads; `u64::MAX` when every chunk goes to
    /// disk. The section that the client is reading is always fetched.
    pub read_ahead: u64,
    /// Breaks ties. It must differ between nodes, or they all fetch in the same order.
    pub seed: u64,
}

/// The state machine that schedules the requests for the download of one NAR.
#[derive(Debug)]
pub struct FetchScheduler {
    me: NodeId,
    read_ahead: u64,
    layout: Arc<NarLayout>,
    chunks: ChunkStates,
    sources: SourceTable,
    requests: RequestTable,
    /// This node's turn in a flash crowd. Its own `progressed_at` tracks the crowd, and times the takeover of sections.
    rendezvous: RendezvousRanking,
    intents: SectionIntentTable,
    random: SplitMix64,
    /// The chunk that the client needs next.
    reader_chunk: u32,
    /// The bytes that may still be hedged.
    hedge_budget: u64,
    stats: FetchStats,
    /// When stalls were last checked for, and when this node last stored a chunk. The download times out by the latter.
    checked_at: Option<Duration>,
    progressed_at: Duration,
    urgency: DownloadUrgency,
    /// The peers at which this download is queued for capacity, so that less urgent downloads yield to it.
    queue_entries: Vec<(DownloadUrgency, NodeId)>,
    /// When the download last had a reason to wait: a source was busy or reserved for more urgent downloads, or a
    /// neighbour had an intent.
    deferred_at: Duration,
    /// Since when no source has had a needed section.
    sourceless_since: Option<Duration>,
    is_finished: bool,
    /// The actions that the current call will return.
    actions: Vec<FetchAction>,
}

impl FetchScheduler {
    /// Creates a download that has no chunks and knows no source.
    pub fn new(now: Duration, options: FetchOptions) -> Self {
        let layout = options.layout;
        let total_bytes = layout.total_bytes();
        let hedge_budget =
            (total_bytes * HEDGE_PERCENT / 100).max(total_bytes.min(HEDGE_BUDGET_MIN));
        Self {
            me: options.me,
            read_ahead: options.read_ahead,
            chunks: ChunkStates::new(layout.clone()),
            sources: SourceTable::new(options.nar, layout.sections()),
            requests: RequestTable::default(),
            rendezvous: RendezvousRanking::new(now),
            intents: SectionIntentTable::default(),
            random: SplitMix64::new(options.seed),
            layout,
            reader_chunk: 0,
            hedge_budget,
            stats: FetchStats::default(),
            checked_at: None,
            progressed_at: now,
            urgency: DownloadUrgency::Client,
            queue_entries: Vec::new(),
            deferred_at: now,
            sourceless_since: None,
            is_finished: false,
            actions: Vec::new(),
        }
    }

    /// Marks chunks as stored, but cancels no request for them. Sections that become complete appear in
    /// [`FetchScheduler::stored`], and cause no action.
    pub fn mark_stored(&mut self, chunks: impl IntoIterator<Item = u32>) {
        for chunk in chunks {
            self.chunks.mark_stored(chunk);
        }
    }

    /// Whether a chunk has arrived, or was passed to [`FetchScheduler::mark_stored`].
    pub fn has_chunk(&self, chunk: u32) -> bool {
        self.chunks.is_stored(chunk)
    }

    /// Handles an event and returns the actions to run, in order; none once the download is over.
    pub fn handle(
        &mut self,
        now: Duration,
        event: FetchEvent,
        peers: &mut PeerTable,
    ) -> Vec<FetchAction> {
        if self.is_finished {
            return Vec::new();
        }
        let may_request = self.apply(now, event, peers);
        let is_check_due = self.checked_at.is_none_or(|at| now >= at + CHECK_EVERY);
        if is_check_due {
            self.checked_at = Some(now);
            self.check_stalls(now, peers);
        }
        if may_request || is_check_due {
            self.schedule(now, peers);
            self.renew_intent(now, peers);
        }
        self.finish_if_ended(now, peers);
        if may_request || is_check_due || self.is_finished {
            self.requeue(now, peers);
        }
        std::mem::take(&mut self.actions)
    }

    /// When the caller must send [`FetchEvent::Tick`] unless another event comes first; `None` after the download.
    pub fn next_wake(&self) -> Option<Duration> {
        let checked_at = self.checked_at.unwrap_or_default();
        // Frequent checks only serve to send a request, or to move one to another source. A `Crowded` source queues its
        // replies, and so counts as leaving no such choice.
        let has_choice = self.sources.iter().count() > 1 && !self.sources.has_crowded_holder();
        if self.is_finished {
            None
        } else if self.requests.is_empty() || (!has_choice && self.is_all_requested()) {
            Some(checked_at + IDLE_CHECK_EVERY)
        } else {
            Some(checked_at + CHECK_EVERY)
        }
    }

    fn is_all_requested(&self) -> bool {
        self.needed()
            .all(|at| self.chunks.open_chunk_count(at) == 0)
    }

    /// Ends the download and cancels all requests.
    pub fn stop(&mut self, peers: &mut PeerTable) -> Vec<FetchAction> {
        self.cancel_all_requests(peers);
        self.leave_queues(peers);
        self.is_finished = true;
        std::mem::take(&mut self.actions)
    }

    pub fn stored(&self) -> &SectionSet {
        &self.chunks.stored
    }

    /// The sources that are avoided until they are heard again. The caller should probe them.
    pub fn stalled_sources(&self) -> impl Iterator<Item = NodeId> {
        let stalled = self
            .sources
            .iter()
            .filter(|(_, source)| source.is_stalled());
        stalled.map(|(node, _)| *node)
    }

    /// The cost of the download so far.
    pub fn stats(&self) -> FetchStats {
        self.stats
    }

    /// The download's priority. It is that of a waiting client until a [`FetchEvent::Urgency`] changes it.
    pub fn urgency(&self) -> DownloadUrgency {
        self.urgency
    }

    /// Applies an event. Returns whether new requests may be possible.
    fn apply(&mut self, now: Duration, event: FetchEvent, peers: &mut PeerTable) -> bool {
        match event {
            FetchEvent::SourceAnnounced { node, .. }
                if node == self.me || peers.snapshot(now, &node).banned => {}
            FetchEvent::SourceAnnounced { node, tier, have } => match self.announced_sections(have)
            {
                Some(have) => {
                    // If a wired source no longer rates as local, its requests move to a nearer one that has it all.
                    if self.has_become_too_far(&node, tier) {
                        self.cancel_requests_to(node, peers);
                    }
                    self.sources.set(node, tier, have);
                    self.rendezvous.progressed_at = now;
                    // Requests that were sent before the source was known to be far have no intent yet.
                    if tier.is_far() {
                        self.announce_requests_to(node);
                    }
                }
                None => {
                    self.cancel_requests_to(node, peers);
                    self.remove_source(node, peers);
                }
            },
            FetchEvent::SectionsGained { node, sections } => self.on_gain(now, node, &sections),
            FetchEvent::Intent { node, sections } => self.on_intent(now, node, sections),
            FetchEvent::SourceGone { node } => self.remove_source(node, peers),
            FetchEvent::Resuming => {
                self.sourceless_since = None;
                self.deferred_at = now;
            }
            FetchEvent::ChunkArrived {
                node,
                request,
                chunk,
                delta_len,
            } => return self.on_chunk_arrived(now, node, request, chunk, delta_len, peers),
            FetchEvent::ChunkStored { chunk } => self.on_chunk_stored(now, chunk, peers),
            FetchEvent::BadChunk { node } => {
                // Chunks that were in flight at the ban do not count as a second offence.
                if !peers.snapshot(now, &node).banned {
                    let time = peers.ban(now, node);
                    self.actions.push(FetchAction::Ban { node, time });
                }
                self.remove_source(node, peers);
            }
            FetchEvent::Busy {
                node,
                request,
                retry,
            } => {
                if self.drop_request(node, request, peers) {
                    let retry = retry.clamp(RETRY_MIN, RETRY_MAX);
                    self.sources.avoid(node, now + retry);
                    self.sources.record_busy(now, node);
                    self.deferred_at = now;
                }
            }
            FetchEvent::NotFound {
                node,
                request,
                chunk,
            } => match chunk.filter(|chunk| *chunk < self.layout.chunk_count()) {
                Some(chunk) => {
                    let section = self.layout.section_of(chunk);
                    self.sources.remove_section(node, section);
                    if self.requests.remove_chunk(request, node, chunk).is_some() {
                        self.release_chunks(node, &[chunk], peers);
                    }
                }
                None => self.remove_source(node, peers),
            },
            FetchEvent::Error { node, request } => {
                if self.drop_request(node, request, peers) {
                    self.count_error(now, node, peers);
                }
            }
            FetchEvent::ReaderMoved { chunk } => {
                self.reader_chunk = chunk.min(self.layout.chunk_count())
            }
            FetchEvent::Urgency(urgency) => {
                // A lower value is more urgent. The time spent yielding to others must not count towards a timeout.
                if urgency < self.urgency {
                    self.progressed_at = now;
                }
                self.urgency = urgency;
            }
            FetchEvent::Tick => return false,
        }
        true
    }

    /// The sections that a peer announced; `None` if the peer is no source.
    fn announced_sections(&self, have: HeldSections) -> Option<SectionSet> {
        match have {
            HeldSections::Complete => Some(SectionSet::full(self.layout.sections())),
            HeldSections::Partial(have) if have.len() == self.layout.sections() => Some(have),
            HeldSections::Partial(_) | HeldSections::Nothing => None,
        }
    }

    /// Records new sections of a peer. One that was scarce shows that the crowd advances, which delays a takeover.
    fn on_gain(&mut self, now: Duration, node: NodeId, sections: &[u32]) {
        for &section in sections {
            let was_scarce = self.sources.is_scarce(section);
            self.sources.add_section(node, section);
            if was_scarce && !self.sources.is_scarce(section) && !self.stored().contains(section) {
                self.rendezvous.progressed_at = now;
            }
        }
    }

    /// Records a chunk, which may have come as a delta. Returns whether a request may follow.
    fn on_chunk_arrived(
        &mut self,
        now: Duration,
        node: NodeId,
        request: RequestId,
        chunk: u32,
        delta_len: Option<u32>,
        peers: &mut PeerTable,
    ) -> bool {
        if chunk >= self.layout.chunk_count() {
            return false;
        }
        let len = self.layout.chunk_len(chunk);
        if let Some(request) = self.requests.get_mut(request, node)
            && std::mem::take(&mut request.measures_rtt)
        {
            peers.observe_rtt(node, now.saturating_sub(request.issued_at));
        }
        match delta_len {
            Some(delta_len) => peers.record_delta(now, node, len, delta_len.into()),
            None => peers.record_arrival(now, node, len),
        }
        let tier = self.sources.record_delivery(now, node);
        self.intents.record_delivery(&node);
        if let Some(progress) = self.requests.remove_chunk(request, node, chunk) {
            if let (RequestProgress::Finished { issued_at }, Some(tier)) = (progress, tier) {
                self.requests
                    .record_latency(tier, now.saturating_sub(issued_at));
            }
            self.sources.reduce_in_flight(node, len);
            self.chunks.remove_request(chunk);
        }
        if !self.chunks.is_stored(chunk) {
            self.stats.arrived += len;
            self.on_chunk_stored(now, chunk, peers);
        }
        self.requests.is_empty() || schedule::has_capacity(&peers.snapshot(now, &node))
    }

    /// Marks a chunk as stored and cancels other requests for it.
    fn on_chunk_stored(&mut self, now: Duration, chunk: u32, peers: &mut PeerTable) {
        if chunk >= self.layout.chunk_count() || self.chunks.is_stored(chunk) {
            return;
        }
        let is_requested_elsewhere = self.chunks.request_count(chunk) > 0;
        if let Some(section) = self.chunks.mark_stored(chunk) {
            self.actions.push(FetchAction::SectionComplete { section });
        }
        self.progressed_at = now;
        if is_requested_elsewhere {
            for (request, node) in self.requests.matching(|other| other.is_waiting_for(chunk)) {
                self.release_chunks(node, &[chunk], peers);
                if let Some(RequestProgress::Finished { .. }) =
                    self.requests.remove_chunk(request, node, chunk)
                {
                    self.actions.push(FetchAction::Cancel { node, request });
                }
            }
        }
    }

    fn remove_source(&mut self, node: NodeId, peers: &mut PeerTable) {
        for (request, _) in self.requests.matching(|request| request.node == node) {
            self.drop_request(node, request, peers);
        }
        self.sources.remove(node);
        self.intents.forget(&node);
    }

    fn count_error(&mut self, now: Duration, node: NodeId, peers: &mut PeerTable) {
        match self.sources.count_error(node) {
            errors if errors >= ERRORS_MAX => self.remove_source(node, peers),
            errors => self.sources.avoid(node, now + RETRY_AFTER_ERROR * errors),
        }
    }

    /// Forgets a request without sending `Cancel`. Returns whether it was in flight.
    fn drop_request(&mut self, node: NodeId, request: RequestId, peers: &mut PeerTable) -> bool {
        let dropped = self.requests.take(request, node);
        let was_in_flight = dropped.is_some();
        self.release_chunks(node, &dropped.unwrap_or_default(), peers);
        was_in_flight
    }

    fn cancel_requests_to(&mut self, node: NodeId, peers: &mut PeerTable) {
        for (request, _) in self.requests.matching(|request| request.node == node) {
            self.actions.push(FetchAction::Cancel { node, request });
            self.drop_request(node, request, peers);
        }
    }

    fn cancel_all_requests(&mut self, peers: &mut PeerTable) {
        for node in self.sources.nodes() {
            self.cancel_requests_to(node, peers);
        }
    }

    /// Records that chunks which were requested from `node` will not come from it.
    fn release_chunks(&mut self, node: NodeId, chunks: &[u32], peers: &mut PeerTable) {
        for &chunk in chunks {
            let len = self.layout.chunk_len(chunk);
            self.chunks.remove_request(chunk);
            self.sources.reduce_in_flight(node, len);
            peers.record_abandoned(node, len);
        }
    }

    /// Ends the download if it is complete, or if no chunk can be expected any more.
    fn finish_if_ended(&mut self, now: Duration, peers: &mut PeerTable) {
        if self.stored().is_full() {
            self.is_finished = true;
            self.actions.push(FetchAction::Done);
        } else if let Some(error) = self.check_starvation(now, peers) {
            self.cancel_all_requests(peers);
            self.is_finished = true;
            self.actions.push(FetchAction::Failed(error));
        }
    }
}

/// How often stalls are checked for while requests are in flight.
const CHECK_EVERY: Duration = Duration::from_millis(20);
/// Replaces [`CHECK_EVERY`] while no request is in flight, or none could move to another source.
const IDLE_CHECK_EVERY: Duration = Duration::from_millis(100);
/// The minimum hedging budget in bytes, so that a small NAR can still get a second request.
const HEDGE_BUDGET_MIN: u64 = 512 << 10;
/// Bounds of the retry delay of a busy peer.
const RETRY_MIN: Duration = Duration::from_millis(10);
const RETRY_MAX: Duration = Duration::from_secs(5);
const RETRY_AFTER_ERROR: Duration = Duration::from_millis(500);
/// A source is removed after this many errors in a row.
const ERRORS_MAX: u32 = 3;
