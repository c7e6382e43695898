//! Tracks *intents*: announcements by nodes of the local network that they are fetching certain sections (runs of
//! chunks) of a NAR from a far source. Their neighbours wait for those sections instead of fetching them too.
//!
//! A node repeats its intent while its source delivers; otherwise the intent soon expires. So a neighbour waits as long
//! as a slow line takes, but not for a node that has gone to sleep.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::ids::NodeId;
use crate::wire::DELTA_MAX;

/// How long an intent is valid unless it is repeated. The repetition may be queued behind chunks.
pub const INTENT_LASTS: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct Intents {
    own: BTreeSet<u32>,
    renew_at: Duration,
    neighbours: BTreeMap<NodeId, Intent>,
}

#[derive(Debug, Default)]
struct Intent {
    sections: BTreeSet<u32>,
    renewed_at: Duration,
    /// When the neighbour sent its first intent after its last chunk.
    owed_since: Option<Duration>,
}

impl Intents {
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

    /// This node's intent, if it has grown or has to be repeated.
    pub(super) fn take_due(&mut self, now: Duration) -> Option<Vec<u32>> {
        if self.own.is_empty() || now < self.renew_at {
            return None;
        }
        self.renew_at = now + RENEW_EVERY;
        Some(self.own.iter().copied().take(DELTA_MAX).collect())
    }

    pub(super) fn set(&mut self, now: Duration, node: NodeId, sections: Vec<u32>) {
        let intent = self.neighbours.entry(node).or_default();
        intent.sections = sections.into_iter().collect();
        intent.renewed_at = now;
        intent.owed_since.get_or_insert(now);
    }

    pub(super) fn delivered(&mut self, node: &NodeId) {
        if let Some(intent) = self.neighbours.get_mut(node) {
            intent.owed_since = None;
        }
    }

    pub(super) fn forget(&mut self, node: &NodeId) {
        self.neighbours.remove(node);
    }

    pub(super) fn is_taken(&self, now: Duration, section: u32) -> bool {
        !self.is_own(section)
            && self
                .neighbours
                .values()
                .any(|intent| intent.holds(now) && intent.sections.contains(&section))
    }
}

impl Intent {
    fn holds(&self, now: Duration) -> bool {
        now < self.renewed_at + INTENT_LASTS
            && self.owed_since.is_none_or(|since| now < since + OWED_MAX)
    }
}

const RENEW_EVERY: Duration = Duration::from_millis(500);
/// A neighbour's intent is ignored once it has repeated it for this long without sending a chunk.
pub(super) const OWED_MAX: Duration = Duration::from_secs(60);
