//! Chooses the source for each chunk of a NAR, and when to stop waiting for it.
//!
//! A [`FetchScheduler`] plans the download of one NAR from any number of sources. It does no I/O: it takes events and
//! the time, returns actions, and draws its randomness from a seed. The caller moves the bytes and verifies every chunk
//! before it reports it. A *section* is a run of chunks.
//!
//! - A client reads in order, so the [`WINDOW_SECTIONS`] sections at its position are fetched first, in order. The
//!   others, up to the caller's read-ahead limit, are fetched rarest first, and the seed breaks ties. Nodes that fetch
//!   the same NAR thus get different sections, and can trade them.
//! - A request covers a block of one section. [`PeerTable`] bounds the bytes in flight per peer, and
//!   [`ACTIVE_SOURCES_MAX`] the number of peers. The better of two random sources gets the request, so that nodes with
//!   the same information do not all choose the same peer.
//! - Downloads share a peer by [`DownloadUrgency`]. A request that is queued behind others does not count as late: a
//!   source is rated by the [`LinkProgress`](crate::progress::LinkProgress) of its link.
//! - A late request that the reader needs is *hedged*, or repeated at a second source, within [`HEDGE_PERCENT`] of the
//!   NAR's bytes. A stalled source loses its requests and is avoided for a while. A source of wrong bytes is banned.
//! - In a flash crowd (at least as many fetching peers as complete ones), rendezvous hashing picks one node to fetch
//!   each scarce section. The others wait, and take over if it makes no progress.
//! - Near sources come before far ones, by their [`Tier`]. A node announces an *intent* for the sections that it
//!   requests from a far source. Its neighbours wait for those, so that each crosses their shared line once.
//!
//! Times are durations since any fixed moment. All state is bounded by the number of chunks,
//! [`SOURCES_MAX`] and the bytes that may be in flight.

mod chunks;
mod event;
mod flash_crowd;
mod intents;
mod nearest;
mod rendezvous;
mod requests;
mod schedule;
mod sources;
mod stalls;
mod starvation;

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use attic_store::NarHash;
use attic_store::split_mix::SplitMix64;

use crate::fetch::chunks::ChunkMap;
use crate::fetch::intents::Intents;
use crate::fetch::rendezvous::Rendezvous;
use crate::fetch::requests::{Requests, Settled};
use crate::fetch::sources::Sources;
use crate::ids::NodeId;
use crate::peer_stats::{PeerTable, Urgency};
use crate::wire::{Have, Layout, SectionSet};

pub use event::{Action, BanReason, Event, FetchError, FetchStats, RequestId, Tier};
pub use intents::INTENT_LASTS;
pub use sources::SOURCES_MAX;

/// The number of sections, from the reader's position on, that are fetched strictly in order.
pub const WINDOW: u32 = 4;
/// The most sources that have requests for one NAR at a time.
pub const ACTIVE_MAX: usize = 6;
/// The percentage of a NAR's bytes that may be requested twice.
pub const HEDGE_PERCENT: u64 = 3;
/// The minimum age of a request before it is repeated at a second source.
pub const HEDGE_AFTER_MIN: Duration = Duration::from_millis(50);
/// A source has stalled if it has open requests and sends nothing for this long.
pub const STALLED_AFTER: Duration = Duration::from_secs(1);
/// A download fails if no source has any needed section for this long.
pub const NO_SOURCE_AFTER: Duration = Duration::from_secs(5);
/// A client's download fails if no chunk arrives for this long, however busy its sources are. Nix waits five minutes.
pub const WAIT_MAX: Duration = Duration::from_secs(240);

/// The parameters of a download.
#[derive(Clone, Debug)]
pub struct FetchOptions {
    /// The id of this node, which is never used as a source.
    pub me: NodeId,
    /// The hash of the NAR to download.
    pub nar: NarHash,
    /// How the NAR is divided into chunks and sections.
    pub layout: Arc<Layout>,
    /// Bytes of frames that may be fetched beyond the reader's chunk; `u64::MAX` when every chunk
    /// goes to disk. The reader's own section is always fetched.
    pub read_ahead: u64,
    /// Breaks ties. It must differ between nodes, or they all fetch in the same order.
    pub seed: u64,
}

/// The state machine that schedules the requests for the download of one NAR.
#[derive(Debug)]
pub struct Fetch {
    me: NodeId,
    read_ahead: u64,
    layout: Arc<Layout>,
    chunks: ChunkMap,
    sources: Sources,
    requests: Requests,
    rendezvous: Rendezvous,
    intents: Intents,
    random: SplitMix64,
    /// The chunk that the client needs next.
    reader: u32,
    /// The bytes that may still be *hedged*: requested from a second source.
    hedge_left: u64,
    stats: FetchStats,
    checked_at: Option<Duration>,
    progressed: Duration,
    urgency: Urgency,
    /// The download's entries in the queues of the peer table.
    queued_at: Vec<(Urgency, NodeId)>,
    /// When the download last had a reason to wait: a source was busy or reserved for more urgent downloads, or a
    /// neighbour had an intent.
    deferred_at: Duration,
    starved_since: Option<Duration>,
    sourceless_since: Option<Duration>,
    searched: Option<Duration>,
    over: bool,
    /// The result of the current call.
    actions: Vec<Action>,
}

impl Fetch {
    /// Creates a download that has no chunks and knows no source.
    pub fn new(now: Duration, options: FetchOptions) -> Fetch {
        let layout = options.layout;
        let whole = layout.bytes();
        let hedge_left = (whole * HEDGE_PERCENT / 100).max(whole.min(HEDGE_LEFT_MIN));
        Fetch {
            me: options.me,
            read_ahead: options.read_ahead,
            chunks: ChunkMap::new(layout.clone()),
            sources: Sources::new(options.nar, layout.sections()),
            requests: Requests::default(),
            rendezvous: Rendezvous::new(now),
            intents: Intents::default(),
            random: SplitMix64::new(options.seed),
            layout,
            reader: 0,
            hedge_left,
            stats: FetchStats::default(),
            checked_at: None,
            progressed: now,
            urgency: Urgency::Client,
            queued_at: Vec::new(),
            deferred_at: now,
            starved_since: None,
            sourceless_since: None,
            searched: None,
            over: false,
            actions: Vec::new(),
        }
    }

    /// Marks chunks as stored, but cancels no request for them. Sections that become complete appear in
    /// [`FetchScheduler::stored`], and cause no action.
    pub fn hold(&mut self, chunks: impl IntoIterator<Item = u32>) {
        for chunk in chunks {
            self.chunks.hold(chunk);
        }
    }

    /// Whether a chunk has arrived, or was passed to [`FetchScheduler::mark_stored`].
    pub fn has_chunk(&self, chunk: u32) -> bool {
        self.chunks.is_held(chunk)
    }

    /// Handles an event and returns the actions to run, in order; none once the download is over.
    pub fn handle(&mut self, now: Duration, event: Event, peers: &mut PeerTable) -> Vec<Action> {
        if self.over {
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
        self.conclude(now, peers);
        if may_request || is_check_due || self.over {
            self.requeue(now, peers);
        }
        std::mem::take(&mut self.actions)
    }

    /// When the caller must send [`FetchEvent::Tick`] unless another event comes first; `None` after the download.
    pub fn next_wake(&self) -> Option<Duration> {
        let checked_at = self.checked_at.unwrap_or_default();
        // Frequent checks only serve to send a request, or to move one to another source.
        let has_choice = self.sources.iter().count() > 1 && !self.sources.has_crowded_holder();
        if self.over {
            None
        } else if self.requests.is_empty() || (!has_choice && self.is_all_requested()) {
            Some(checked_at + IDLE_CHECK_EVERY)
        } else {
            Some(checked_at + CHECK_EVERY)
        }
    }

    fn is_all_requested(&self) -> bool {
        self.needed().all(|at| self.chunks.open_in(at) == 0)
    }

    /// Ends the download and cancels all requests.
    pub fn stop(&mut self, peers: &mut PeerTable) -> Vec<Action> {
        self.withdraw_all(peers);
        self.leave_queues(peers);
        self.over = true;
        std::mem::take(&mut self.actions)
    }

    /// The sections whose chunks are all stored.
    pub fn held(&self) -> &SectionSet {
        &self.chunks.held
    }

    /// The cost of the download so far.
    pub fn stats(&self) -> FetchStats {
        self.stats
    }

    /// The download's priority. It is that of a waiting client until a [`FetchEvent::Urgency`] changes it.
    pub fn urgency(&self) -> Urgency {
        self.urgency
    }

    /// Applies an event. Returns whether new requests may be possible.
    fn apply(&mut self, now: Duration, event: Event, peers: &mut PeerTable) -> bool {
        match event {
            Event::Source { node, .. } if node == self.me || peers.snapshot(now, &node).banned => {}
            Event::Source { node, tier, have } => match self.sections(have) {
                Some(have) => {
                    if self.is_overtaken(&node, tier) {
                        self.withdraw(node, peers);
                    }
                    self.sources.set(node, tier, have);
                    self.rendezvous.moved = now;
                    if tier.is_far() {
                        self.announce_requests_to(node);
                    }
                }
                None => {
                    self.withdraw(node, peers);
                    self.lose(node, peers);
                }
            },
            Event::Gained { node, sections } => self.gained(now, node, &sections),
            Event::Intent { node, sections } => self.on_intent(now, node, sections),
            Event::Gone { node } => self.lose(node, peers),
            Event::Resuming => self.sourceless_since = None,
            Event::Arrived {
                node,
                request,
                chunk,
                delta_len,
            } => return self.arrived(now, node, request, chunk, delta_len, peers),
            Event::Present { chunk } => self.obtained(now, chunk, peers),
            Event::Bad { node } => {
                // Chunks that were in flight at the ban do not count as a second offence.
                if !peers.snapshot(now, &node).banned {
                    let time = peers.ban(now, node);
                    let why = BanReason::WrongBytes;
                    self.actions.push(Action::Ban { node, time, why });
                }
                self.lose(node, peers);
            }
            Event::Busy {
                node,
                request,
                retry,
            } => {
                if self.drop_request(node, request, peers) {
                    let retry = retry.clamp(RETRY_MIN, RETRY_MAX);
                    self.sources.avoid(node, now + retry);
                    self.sources.note_busy(now, node);
                    self.deferred_at = now;
                }
            }
            Event::NotFound {
                node,
                request,
                chunk,
            } => match chunk.filter(|chunk| *chunk < self.layout.chunks()) {
                Some(chunk) => {
                    self.sources.lose(node, self.layout.section_of(chunk));
                    if self.requests.settle(request, node, chunk).is_some() {
                        self.released(node, &[chunk], peers);
                    }
                }
                None => self.lose(node, peers),
            },
            Event::Error { node, request } => {
                if self.drop_request(node, request, peers) {
                    self.count_error(now, node, peers);
                }
            }
            Event::Reader { chunk } => self.reader = chunk.min(self.layout.chunks()),
            Event::Urgency(urgency) => {
                if urgency < self.urgency {
                    self.progressed = now;
                }
                self.urgency = urgency;
            }
            Event::Tick => return false,
        }
        true
    }

    /// The sections that a peer announced; `None` if the peer is no source.
    fn sections(&self, have: Have) -> Option<SectionSet> {
        match have {
            Have::Complete => Some(SectionSet::full(self.layout.sections())),
            Have::Partial(have) if have.len() == self.layout.sections() => Some(have),
            Have::Partial(_) | Have::Nothing => None,
        }
    }

    fn gained(&mut self, now: Duration, node: NodeId, sections: &[u32]) {
        for &section in sections {
            let was_scarce = self.sources.is_scarce(section);
            self.sources.gain(node, section);
            if was_scarce && !self.sources.is_scarce(section) && !self.held().contains(section) {
                self.rendezvous.moved = now;
            }
        }
    }

    /// Records a chunk from a source. Returns whether another request may be possible.
    fn arrived(
        &mut self,
        now: Duration,
        node: NodeId,
        request: RequestId,
        chunk: u32,
        delta_len: Option<u32>,
        peers: &mut PeerTable,
    ) -> bool {
        if chunk >= self.layout.chunks() {
            return false;
        }
        let len = self.layout.chunk_len(chunk);
        if let Some(request) = self.requests.get_mut(request, node)
            && std::mem::take(&mut request.measures_rtt)
        {
            peers.observe_rtt(node, now.saturating_sub(request.issued));
        }
        match delta_len {
            Some(delta_len) => peers.arrived_as_delta(now, node, len, delta_len.into()),
            None => peers.arrived(now, node, len),
        }
        let tier = self.sources.delivered(now, node);
        self.intents.delivered(&node);
        if let Some(settled) = self.requests.settle(request, node, chunk) {
            if let (Settled::Request { issued }, Some(tier)) = (settled, tier) {
                self.requests.took(tier, now.saturating_sub(issued));
            }
            self.sources.reduce_in_flight(node, len);
            self.chunks.release(chunk);
        }
        if self.chunks.is_held(chunk) {
            self.stats.wasted += len;
        } else {
            self.stats.arrived += len;
            self.obtained(now, chunk, peers);
        }
        self.requests.is_empty() || schedule::has_room(&peers.snapshot(now, &node))
    }

    /// Marks a chunk as stored and cancels other requests for it.
    fn obtained(&mut self, now: Duration, chunk: u32, peers: &mut PeerTable) {
        if chunk >= self.layout.chunks() || self.chunks.is_held(chunk) {
            return;
        }
        let twice = self.chunks.request_count(chunk) > 0;
        if let Some(section) = self.chunks.hold(chunk) {
            self.actions.push(Action::Complete { section });
        }
        self.progressed = now;
        if twice {
            for (request, node) in self.requests.matching(|other| other.waits_for(chunk)) {
                self.released(node, &[chunk], peers);
                if let Some(Settled::Request { .. }) = self.requests.settle(request, node, chunk) {
                    self.actions.push(Action::Cancel { node, request });
                }
            }
        }
    }

    /// Forgets a source, its intent and all requests to it.
    fn lose(&mut self, node: NodeId, peers: &mut PeerTable) {
        for (request, _) in self.requests.matching(|request| request.node == node) {
            self.drop_request(node, request, peers);
        }
        self.sources.remove(node);
        self.intents.forget(&node);
    }

    /// Backs off from a source after an error, and drops it after several.
    fn count_error(&mut self, now: Duration, node: NodeId, peers: &mut PeerTable) {
        match self.sources.count_error(node) {
            errors if errors >= ERRORS_MAX => self.lose(node, peers),
            errors => self.sources.avoid(node, now + RETRY_AFTER_ERROR * errors),
        }
    }

    /// Forgets a request. Returns whether it was in flight.
    fn drop_request(&mut self, node: NodeId, request: RequestId, peers: &mut PeerTable) -> bool {
        let dropped = self.requests.take(request, node);
        let known = dropped.is_some();
        self.released(node, &dropped.unwrap_or_default(), peers);
        known
    }

    fn withdraw(&mut self, node: NodeId, peers: &mut PeerTable) {
        for (request, _) in self.requests.matching(|request| request.node == node) {
            self.actions.push(Action::Cancel { node, request });
            self.drop_request(node, request, peers);
        }
    }

    fn withdraw_all(&mut self, peers: &mut PeerTable) {
        for node in self.sources.nodes() {
            self.withdraw(node, peers);
        }
    }

    /// Records that chunks which were requested from `node` will not come from it.
    fn released(&mut self, node: NodeId, chunks: &[u32], peers: &mut PeerTable) {
        for &chunk in chunks {
            let len = self.layout.chunk_len(chunk);
            self.chunks.release(chunk);
            self.sources.reduce_in_flight(node, len);
            peers.abandoned(node, len);
        }
    }

    /// Ends the download if it is complete or has starved.
    fn conclude(&mut self, now: Duration, peers: &mut PeerTable) {
        if self.held().is_full() {
            self.over = true;
            self.actions.push(Action::Done);
        } else if let Some(error) = self.starved(now, peers) {
            self.withdraw_all(peers);
            self.over = true;
            self.actions.push(Action::Failed(error));
        }
    }
}

/// How often stalls are checked for while requests are in flight.
const CHECK_EVERY: Duration = Duration::from_millis(20);
/// The same interval while no request is in flight, or none could move to another source.
const IDLE_CHECK_EVERY: Duration = Duration::from_millis(100);
/// The minimum hedging budget, so that a small NAR can still get a second request.
const HEDGE_LEFT_MIN: u64 = 512 << 10;
/// Bounds of the retry delay of a busy peer.
const RETRY_MIN: Duration = Duration::from_millis(10);
const RETRY_MAX: Duration = Duration::from_secs(5);
const RETRY_AFTER_ERROR: Duration = Duration::from_millis(500);
/// A source is removed after this many errors in a row.
const ERRORS_MAX: u32 = 3;
