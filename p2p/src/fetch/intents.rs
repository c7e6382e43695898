//! Tracks *intents*: announcements by nodes of the local network that they are fetching certain sections of a NAR from
//! a far source. Their neighbours wait for those sections instead of fetching them too.
//!
//! A node repeats its intent while its source delivers; otherwise the intent soon expires. So a neighbour waits as long
//! as a slow line takes, but not for a node that has gone to sleep.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::ids::NodeId;
use crate::wire::DELTA_MAX;

/// How long an intent is valid unless it is repeated. The repetition may be queued behind chunks.
pub const INTENT_LIFETIME: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct SectionIntentTable {
    own: BTreeSet<u32>,
    renew_at: Duration,
    neighbours: BTreeMap<NodeId, NeighbourIntent>,
}

#[derive(Debug, Default)]
struct NeighbourIntent {
    sections: BTreeSet<u32>,
    renewed_at: Duration,
    /// When the neighbour sent its first intent after its last chunk.
    undelivered_since: Option<Duration>,
}

impl SectionIntentTable {
    pub(super) fn add_own(&mut self, section: u32) {
        if self.own.insert(section) {
            self.renew_at = Duration::ZERO;
        }
    }

    pub(super) fn retain_own(&mut self, keep: impl Fn(&u32) -> bool) {
        self.own.retain(keep);
    }

    pub(super) fn is_own(&self, section: u32) -> bool {
        self.own.contains(&section)
    }

    /// This node's intent, if it has grown or has to be repeated. `DELTA_MAX` is the most sections in one message.
    pub(super) fn take_due(&mut self, now: Duration) -> Option<Vec<u32>> {
        if self.own.is_empty() || now < self.renew_at {
            return None;
        }
        self.renew_at = now + RENEW_EVERY;
        Some(self.own.iter().copied().take(DELTA_MAX).collect())
    }

    pub(super) fn set_neighbour(&mut self, now: Duration, node: NodeId, sections: Vec<u32>) {
        let intent = self.neighbours.entry(node).or_default();
        intent.sections = sections.into_iter().collect();
        intent.renewed_at = now;
        intent.undelivered_since.get_or_insert(now);
    }

    pub(super) fn record_delivery(&mut self, node: &NodeId) {
        if let Some(intent) = self.neighbours.get_mut(node) {
            intent.undelivered_since = None;
        }
    }

    pub(super) fn forget(&mut self, node: &NodeId) {
        self.neighbours.remove(node);
    }

    pub(super) fn is_left_to_neighbour(&self, now: Duration, section: u32) -> bool {
        let mut intents = self.neighbours.values();
        !self.is_own(section)
            && intents.any(|intent| intent.is_active(now) && intent.sections.contains(&section))
    }
}

impl NeighbourIntent {
    fn is_active(&self, now: Duration) -> bool {
        now < self.renewed_at + INTENT_LIFETIME
            && self
                .undelivered_since
                .is_none_or(|since| now < since + UNDELIVERED_MAX)
    }
}

/// How often this node repeats its intent. Several repetitions fit into [`INTENT_LIFETIME`].
const RENEW_EVERY: Duration = Duration::from_millis(500);
/// A neighbour's intent is ignored once it has repeated it for this long without sending a chunk.
pub(super) const UNDELIVERED_MAX: Duration = Duration::from_secs(60);
