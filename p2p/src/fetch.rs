//! Chooses the source for each chunk of a NAR, and when to stop waiting for it.
//!
//! A [`Fetch`] schedules the download of one NAR from any number of sources. It is a value: events
//! go in, actions come out, time is an argument, randomness is a seed. The caller moves the bytes
//! and verifies every chunk before it reports it. A *section* is a run of chunks.
//!
//! - A client reads in order, so the [`WINDOW`] of sections at the reader comes first and in order.
//!   Everything behind it, up to the read-ahead the caller allows, comes rarest first with ties
//!   broken by the seed: so that nodes fetching the same NAR hold different pieces and can trade.
//! - A request covers a block of one section. [`PeerTable`] bounds the bytes in flight per peer, and
//!   [`ACTIVE_MAX`] the number of peers. The better of two random sources gets the request, so that
//!   nodes with the same information do not all choose the same peer.
//! - Downloads share a peer by [`Urgency`]. A request that is queued behind others is not late:
//!   a source is judged by the [`Progress`](crate::progress::Progress) of its link.
//! - A late request that the reader needs is repeated at a second source, within [`HEDGE_PERCENT`]
//!   of the NAR's bytes. A stalled source loses its requests and is avoided for a while. A source of
//!   wrong bytes is banned.
//! - In a flash crowd (at least as many fetching peers as complete ones), rendezvous hashing picks
//!   one node to fetch each scarce section. The others wait, and take over if nothing moves.
//! - Near sources come before far ones, by their [`Tier`]. A node announces an *intent* for the sections
//!   that it asks of a far source, and its neighbours wait for them, so that each crosses their line once.
//!
//! Times are durations since any fixed moment. All state is bounded by the number of chunks,
//! [`SOURCES_MAX`] and the bytes that may be under way.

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

/// Sections at the reader that are fetched strictly in order.
pub const WINDOW: u32 = 4;
/// The most sources that are asked at a time for one NAR.
pub const ACTIVE_MAX: usize = 6;
/// How much of a NAR may be asked for twice.
pub const HEDGE_PERCENT: u64 = 3;
/// No request is asked for twice before this long.
pub const HEDGE_AFTER_MIN: Duration = Duration::from_millis(50);
/// A source that sends nothing for this long while it owes something has stalled.
pub const STALLED_AFTER: Duration = Duration::from_secs(1);
/// Without any source for something that is needed for so long, the download fails.
pub const NO_SOURCE_AFTER: Duration = Duration::from_secs(5);
/// A client's download fails without a single chunk for so long, however busy its sources are. Nix
/// waits five minutes.
pub const WAIT_MAX: Duration = Duration::from_secs(240);

/// The parameters of a download.
#[derive(Clone, Debug)]
pub struct FetchOptions {
    /// This node.
    pub me: NodeId,
    /// The NAR.
    pub nar: NarHash,
    /// How it is cut.
    pub layout: Arc<Layout>,
    /// Bytes of frames that may be fetched beyond the reader's chunk; `u64::MAX` when every chunk
    /// goes to disk. The reader's own section is always fetched.
    pub read_ahead: u64,
    /// Breaks ties; different at every node, or all fetch in the same order.
    pub seed: u64,
}

/// The download of one NAR.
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
    /// The last good reason to wait: a source was busy or kept for more urgent downloads, or a neighbour had an intent.
    deferred_at: Duration,
    starved_since: Option<Duration>,
    sourceless_since: Option<Duration>,
    searched: Option<Duration>,
    over: bool,
    /// The result of the current call.
    actions: Vec<Action>,
}

impl Fetch {
    /// A download that holds nothing and knows no source.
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

    /// Marks chunks as held, and cancels no request for them. Sections that become complete are in
    /// [`Fetch::held`], without an action.
    pub fn hold(&mut self, chunks: impl IntoIterator<Item = u32>) {
        for chunk in chunks {
            self.chunks.hold(chunk);
        }
    }

    /// Whether a chunk has arrived, or was passed to [`Fetch::hold`].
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

    /// When to send [`Event::Tick`] if nothing else happens before; `None` once it is over.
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

    /// The sections of which every chunk is held.
    pub fn held(&self) -> &SectionSet {
        &self.chunks.held
    }

    /// The cost of the download so far.
    pub fn stats(&self) -> FetchStats {
        self.stats
    }

    /// Who waits for the download: a client, until an [`Event::Urgency`] says otherwise.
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

    /// A chunk from a source; returns whether the source has room again.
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

    /// Marks a chunk as held and cancels other requests for it.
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

    /// A source is gone, with everything asked of it.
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

    /// Takes back everything asked of a source.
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

    /// Chunks that were asked of `node` will not come from it.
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

/// How often requests are looked at while some are under way.
const CHECK_EVERY: Duration = Duration::from_millis(20);
/// How often, when none is or nothing can be done about them.
const IDLE_CHECK_EVERY: Duration = Duration::from_millis(100);
/// The least hedging budget of a NAR: a small one is worth a second request.
const HEDGE_LEFT_MIN: u64 = 512 << 10;
/// Bounds of the retry delay of a busy peer.
const RETRY_MIN: Duration = Duration::from_millis(10);
const RETRY_MAX: Duration = Duration::from_secs(5);
const RETRY_AFTER_ERROR: Duration = Duration::from_millis(500);
/// Errors in a row that end a source.
const ERRORS_MAX: u32 = 3;
