//! Decides when to request a NAR's manifest from one more peer, and when to give up.

use std::collections::BTreeMap;
use std::time::Duration;

use attic_p2p::fetch::{NO_SOURCE_AFTER, STALLED_AFTER, WAIT_MAX};
use attic_p2p::ids::NodeId;
use attic_p2p::link::LinkTable;
use tokio::time::Instant;

use crate::cluster::exchange::request_stream::{PendingCall, ReplyData, ReplyEnvelope};
use crate::fetch::source::chunks::manifest::ManifestAssembler;

/// Tracks the open and refused requests for one manifest. The transfer sends the requests, at most one to each peer.
pub(super) struct ManifestRequests {
    /// Tells whether the connection to a peer still delivers data, for this or any other download.
    links: LinkTable,
    /// The time at which a peer last sent more of the manifest than it had before. At first it is the start time.
    progressed_at: Instant,
    /// The time of the last reason to keep waiting, from which `has_failed` counts. The reasons are progress as above,
    /// a "busy" from a peer that has sent no part yet, and a call of `defer`.
    deferred_at: Instant,
    open: BTreeMap<NodeId, PendingManifestRequest>,
    /// The time from which each peer that has refused may get another request.
    refused: BTreeMap<NodeId, Instant>,
    /// The most bytes that each peer has sent for one request.
    best_progress: BTreeMap<NodeId, usize>,
    next_request_at: Option<Instant>,
}

struct PendingManifestRequest {
    request: PendingCall,
    parts: ManifestAssembler,
    /// The time of the request or of the last part.
    active_at: Instant,
}

impl ManifestRequests {
    pub(super) fn new(links: LinkTable) -> Self {
        Self {
            links,
            progressed_at: Instant::now(),
            deferred_at: Instant::now(),
            open: BTreeMap::new(),
            refused: BTreeMap::new(),
            best_progress: BTreeMap::new(),
            next_request_at: None,
        }
    }

    /// Returns whether a request is merely waiting behind other data, on a link that still delivers.
    pub(super) fn is_queued(&self) -> bool {
        self.open.iter().any(|(node, open)| {
            let link = self.links.link_to(*node);
            !link.is_stalled(open.active_at, NEXT_REQUEST_AFTER)
        })
    }

    /// Returns whether to give up: 5 s (`NO_SOURCE_AFTER`) after `deferred_at`, unless a peer still owes a reply over a
    /// link that delivers, and in any case 240 s (`WAIT_MAX`) after `progressed_at`.
    pub(super) fn has_failed(&self) -> bool {
        let is_awaited = |(node, open): (&NodeId, &PendingManifestRequest)| {
            let since = match self.refused.get(node) {
                None => self.deferred_at,
                // This retry came long after the last reason to wait. If it counted, a peer could keep the download
                // waiting by refusing again and again.
                Some(retry_at) if *retry_at > self.deferred_at + STALLED_AFTER => return false,
                // The peer owed nothing between its refusal and the new request.
                Some(_) => self.deferred_at.max(open.active_at),
            };
            !self.links.link_to(*node).is_stalled(since, NO_SOURCE_AFTER)
        };
        let is_starved =
            self.deferred_at.elapsed() >= NO_SOURCE_AFTER && !self.open.iter().any(is_awaited);
        is_starved || self.progressed_at.elapsed() >= WAIT_MAX
    }

    /// Returns whether to send a request to one more peer now. A stalled request stays open but does not count as
    /// active, or two stalled peers would hide every other holder.
    pub(super) fn needs_another(&self) -> bool {
        let now = Instant::now();
        let is_active = |open: &&PendingManifestRequest| now < open.active_at + STALLED_AFTER;
        let active = self.open.values().filter(is_active);
        let has_capacity = self.open.len() < OPEN_MAX && active.count() < ACTIVE_MAX;
        self.open.is_empty() || (has_capacity && self.next_request_at <= Some(now))
    }

    /// Returns the peer of the lowest rank that may get a request. Peers of equal rank take turns.
    pub(super) fn choose(&self, peers: impl Iterator<Item = (NodeId, impl Ord)>) -> Option<NodeId> {
        let now = Instant::now();
        let (_, _, node) = peers
            .map(|(node, rank)| (rank, self.refused.get(&node), node))
            .filter(|(_, retry_at, node)| *retry_at <= Some(&now) && !self.open.contains_key(node))
            .min()?;
        Some(node)
    }

    pub(super) fn add(&mut self, node: NodeId, request: PendingCall) {
        let now = Instant::now();
        let open = PendingManifestRequest {
            request,
            parts: ManifestAssembler::default(),
            active_at: now,
        };
        self.open.insert(node, open);
        self.next_request_at = Some(now + NEXT_REQUEST_AFTER);
    }

    /// Records a reply, and returns the assembler that it belongs to, or `None` if it is for another request.
    pub(super) fn assembler_for_reply(
        &mut self,
        response: &ReplyEnvelope,
    ) -> Option<&mut ManifestAssembler> {
        let open = self.open.get_mut(&response.node);
        let open = open.filter(|open| open.request.id == response.call)?;
        open.active_at = Instant::now();
        if matches!(response.body, ReplyData::Busy(_))
            && !self.best_progress.contains_key(&response.node)
        {
            self.deferred_at = open.active_at;
        }
        Some(&mut open.parts)
    }

    /// Records a part of the manifest. Only a peer's new maximum is progress, or it could start over again and again.
    pub(super) fn record_part(&mut self, node: NodeId) {
        let len = self.open.get(&node).map_or(0, |open| open.parts.len());
        let best_progress = self.best_progress.entry(node).or_default();
        if len > *best_progress {
            *best_progress = len;
            self.progressed_at = Instant::now();
            self.deferred_at = self.progressed_at;
        }
    }

    /// Keeps waiting for a holder that is out of reach.
    pub(super) fn defer(&mut self) {
        self.deferred_at = Instant::now();
    }

    /// Cancels all requests but the one to `node`.
    pub(super) fn into_call(mut self, node: NodeId) -> Option<PendingCall> {
        Some(self.open.remove(&node)?.request)
    }

    /// Ends a peer's request. The peer gets no new request within `retry`.
    pub(super) fn record_refusal(&mut self, node: NodeId, retry: Duration) {
        self.open.remove(&node);
        self.refused.insert(node, Instant::now() + retry);
    }
}

/// Each peer has this head start before another one gets a request.
pub(super) const NEXT_REQUEST_AFTER: Duration = Duration::from_millis(150);
/// Limits the requests that have not stalled.
const ACTIVE_MAX: usize = 2;
/// Limits all open requests, because each may keep most of a manifest in memory.
const OPEN_MAX: usize = 8;
