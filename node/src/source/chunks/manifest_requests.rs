//! The open requests for the manifest of a NAR.

use std::collections::BTreeMap;
use std::time::Duration;

use attic_p2p::fetch::STALLED_AFTER;
use attic_p2p::ids::NodeId;
use tokio::time::Instant;

use crate::exchange::link::{Call, Response};
use crate::source::chunks::manifest::Parts;

/// Open and refused requests for one manifest.
#[derive(Default)]
pub(super) struct ManifestRequests {
    open: BTreeMap<NodeId, OpenRequest>,
    /// The time from which each peer that has refused may be asked again.
    refused: BTreeMap<NodeId, Instant>,
    /// The most bytes that each peer has sent for one request.
    furthest: BTreeMap<NodeId, usize>,
    next_request_at: Option<Instant>,
}

struct OpenRequest {
    request: Call,
    parts: Parts,
    /// The time of the request or of the last part.
    active_at: Instant,
}

impl ManifestRequests {
    /// Whether to ask one more peer now. A stalled peer may still answer, but it makes way, or two of
    /// them would hide every other holder.
    pub(super) fn need_another(&self) -> bool {
        let now = Instant::now();
        let is_active = |open: &&OpenRequest| now < open.active_at + STALLED_AFTER;
        let has_room =
            self.open.len() < OPEN_MAX && self.open.values().filter(is_active).count() < ACTIVE_MAX;
        self.open.is_empty() || (has_room && self.next_request_at <= Some(now))
    }

    /// The peer of the lowest rank that may be asked. Peers of equal rank take turns.
    pub(super) fn choose(&self, peers: impl Iterator<Item = (NodeId, impl Ord)>) -> Option<NodeId> {
        let now = Instant::now();
        let (_, _, node) = peers
            .map(|(node, rank)| (rank, self.refused.get(&node), node))
            .filter(|(_, retry_at, node)| *retry_at <= Some(&now) && !self.open.contains_key(node))
            .min()?;
        Some(node)
    }

    pub(super) fn add(&mut self, node: NodeId, request: Call) {
        let now = Instant::now();
        let open = OpenRequest {
            request,
            parts: Parts::default(),
            active_at: now,
        };
        self.open.insert(node, open);
        self.next_request_at = Some(now + NEXT_REQUEST_AFTER);
    }

    /// Notes a response, and returns the parts that it continues. `None` if it answers another request.
    pub(super) fn parts_for(&mut self, response: &Response) -> Option<&mut Parts> {
        let open = self
            .open
            .get_mut(&response.node)
            .filter(|open| open.request.id == response.call)?;
        open.active_at = Instant::now();
        Some(&mut open.parts)
    }

    /// Whether a peer has just got further than in any earlier request. One that starts over again
    /// and again makes no progress.
    pub(super) fn has_advanced(&mut self, node: NodeId) -> bool {
        let len = self.open.get(&node).map_or(0, |open| open.parts.len());
        let furthest = self.furthest.entry(node).or_default();
        std::mem::replace(furthest, len.max(*furthest)) < len
    }

    /// Ends a peer's request. The peer is not asked again within `retry`.
    pub(super) fn refuse(&mut self, node: NodeId, retry: Duration) {
        self.open.remove(&node);
        self.refused.insert(node, Instant::now() + retry);
    }
}

/// The head start of each peer before another is asked.
pub(super) const NEXT_REQUEST_AFTER: Duration = Duration::from_millis(150);
/// Maximum requests that have not stalled.
const ACTIVE_MAX: usize = 2;
/// Maximum requests in all. Each may hold most of a manifest in memory.
const OPEN_MAX: usize = 8;
