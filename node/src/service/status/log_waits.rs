//! Detects that writing this node's log, or fetching another member's, has stopped making progress. No I/O.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use attic_p2p::ids::NodeId;

/// For each wait, the amount of work left at the last observation, and the time since which it has not fallen.
#[derive(Default)]
pub(crate) struct LogStallTracker(BTreeMap<PendingLogWork, (u64, Instant)>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PendingLogWork {
    /// Records wait to be appended to this node's log. The number is its last segment, so a write starts a new wait.
    Append(u64),
    /// This connected member has log segments that this node is missing.
    Fetch(NodeId),
}

impl LogStallTracker {
    /// Records how much is left of each wait: bytes to append, or segments to fetch. Unlisted waits have ended.
    pub(crate) fn observe(&mut self, waits: Vec<(PendingLogWork, u64)>, now: Instant) {
        let earlier = std::mem::take(&mut self.0);
        for (wait, left) in waits.into_iter().filter(|(_, left)| *left > 0) {
            let since = match earlier.get(&wait) {
                Some(&(before, since)) if left >= before => since,
                Some(_) | None => now,
            };
            self.0.insert(wait, (left, since));
        }
    }

    pub(crate) fn stalled(&self, now: Instant) -> Vec<PendingLogWork> {
        self.0
            .iter()
            .filter(|(_, (_, since))| now.duration_since(*since) >= STALLED_AFTER)
            .map(|(wait, _)| *wait)
            .collect()
    }
}

/// A wait without progress for this long, which is several rounds of syncing, is stalled.
const STALLED_AFTER: Duration = Duration::from_secs(90);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_is_stalled_only_while_it_does_not_shrink() {
        let mut waits = LogStallTracker::default();
        let mut now = Instant::now();
        for (seq, left, stalled) in [
            (1, 9, 0),
            (1, 8, 0),
            (1, 8, 1),
            (1, 20, 1),
            (2, 20, 0),
            (2, 0, 0),
            (2, 0, 0),
        ] {
            now += STALLED_AFTER;
            waits.observe(vec![(PendingLogWork::Append(seq), left)], now);
            assert_eq!(waits.stalled(now).len(), stalled, "{seq} {left}");
        }
    }
}
