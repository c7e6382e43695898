//! The peers that a flight asks for its manifest.

use std::collections::BTreeMap;
use std::time::Duration;

use attic_p2p::fetch::STALLED_AFTER;
use attic_p2p::ids::NodeId;
use tokio::time::Instant;

use crate::transfer::flight::manifest::Parts;
use crate::transfer::link::{Asked, Response};

/// Open and refused requests for one manifest.
#[derive(Default)]
pub(super) struct Informants {
    asked: BTreeMap<NodeId, Informant>,
    /// The time from which each peer that has refused may be asked again.
    refused: BTreeMap<NodeId, Instant>,
    /// The most bytes that each peer has sent for one request.
    furthest: BTreeMap<NodeId, usize>,
    next_ask: Option<Instant>,
}

struct Informant {
    request: Asked,
    parts: Parts,
    /// The time of the request or of the last part.
    active_at: Instant,
}

impl Informants {
    /// Whether to ask one more peer now. A stalled peer may still answer, but it makes way, or two of
    /// them would hide every other holder.
    pub(super) fn need_another(&self) -> bool {
        let now = Instant::now();
        let is_active = |informant: &&Informant| now < informant.active_at + STALLED_AFTER;
        let has_room = self.asked.len() < OPEN_MAX
            && self.asked.values().filter(is_active).count() < ACTIVE_MAX;
        self.asked.is_empty() || has_room && self.next_ask <= Some(now)
    }

    /// The peer of the lowest rank that may be asked. Peers of equal rank take turns.
    pub(super) fn choose(&self, peers: impl Iterator<Item = (NodeId, impl Ord)>) -> Option<NodeId> {
        let now = Instant::now();
        let (_, _, node) = peers
            .map(|(node, rank)| (rank, self.refused.get(&node), node))
            .filter(|(_, retry_at, node)| *retry_at <= Some(&now) && !self.asked.contains_key(node))
            .min()?;
        Some(node)
    }

    pub(super) fn add(&mut self, node: NodeId, request: Asked) {
        let now = Instant::now();
        let informant = Informant {
            request,
            parts: Parts::default(),
            active_at: now,
        };
        self.asked.insert(node, informant);
        self.next_ask = Some(now + NEXT_INFORMANT_AFTER);
    }

    /// Notes a response, and returns the parts that it continues. `None` if it answers another request.
    pub(super) fn hear(&mut self, response: &Response) -> Option<&mut Parts> {
        let informant = self.asked.get_mut(&response.node);
        let informant = informant.filter(|informant| informant.request.id == response.ask)?;
        informant.active_at = Instant::now();
        Some(&mut informant.parts)
    }

    /// Whether a peer has just got further than in any earlier request. One that starts over again
    /// and again makes no progress.
    pub(super) fn has_advanced(&mut self, node: NodeId) -> bool {
        let len = self.asked.get(&node).map_or(0, |asked| asked.parts.len());
        let furthest = self.furthest.entry(node).or_default();
        std::mem::replace(furthest, len.max(*furthest)) < len
    }

    /// Ends a peer's request. The peer is not asked again within `retry`.
    pub(super) fn refuse(&mut self, node: NodeId, retry: Duration) {
        self.asked.remove(&node);
        self.refused.insert(node, Instant::now() + retry);
    }
}

/// The head start of each peer before another is asked.
pub(super) const NEXT_INFORMANT_AFTER: Duration = Duration::from_millis(150);
/// Maximum requests that have not stalled.
const ACTIVE_MAX: usize = 2;
/// Maximum requests in all. Each may hold most of a manifest in memory.
const OPEN_MAX: usize = 8;
