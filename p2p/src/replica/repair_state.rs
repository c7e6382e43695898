//! The state of a node's self-repair: timers, damaged segments, and the mismatches found with peers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::ids::NodeId;
use crate::segment::SegmentId;
use crate::time::UnixMillis;

/// Repair statistics since the replica was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairStats {
    /// Segments that are known to be damaged now.
    pub damaged: usize,
    pub repaired: u64,
    /// Completed verifications of all logs.
    pub verified: u64,
    /// Refolds triggered by a mismatch.
    pub refolded: u64,
    /// Refolds that corrected the local state.
    pub corrected: u64,
    /// Refolds that showed the peer to be wrong.
    pub contradicted: u64,
}

#[derive(Debug, Default)]
pub(super) struct RepairState {
    /// When shards are compared next; `None` until the repair runs for the first time.
    pub(super) compare_at: Option<UnixMillis>,
    pub(super) shard: u8,
    /// When the logs are verified next.
    pub(super) verify_at: Option<UnixMillis>,
    pub(super) verification: Option<LogVerification>,
    /// The damaged segments that were already folded, by author and number.
    pub(super) damaged: BTreeSet<(NodeId, u64)>,
    /// Whether `damaged` has overflowed `DAMAGED_MAX`, so that some damaged segments are not listed.
    pub(super) more_damaged: bool,
    /// When damaged segments are next requested.
    pub(super) request_at: UnixMillis,
    /// The mismatch under investigation.
    pub(super) mismatch: Option<DigestMismatch>,
    /// No new investigation starts before this time.
    pub(super) cooldown_until: UnixMillis,
    /// Peers whose directory was found to be wrong.
    pub(super) divergent: BTreeMap<NodeId, DivergentPeer>,
    /// The start of the rate limit window and its number of digest requests.
    pub(super) rate_window: (UnixMillis, u32),
    pub(super) stats: RepairStats,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct DigestMismatch {
    pub(super) peer: NodeId,
    pub(super) shard: u8,
}

/// When and in which shard a peer was found wrong.
#[derive(Clone, Copy, Debug)]
pub(super) struct DivergentPeer {
    pub(super) since: UnixMillis,
    pub(super) shard: u8,
}

/// A running verification of the signatures and hash chains of all logs.
#[derive(Debug)]
pub(super) struct LogVerification {
    /// The logs left to verify. The last is in progress.
    pub(super) cursors: Vec<VerificationCursor>,
    pub(super) next_step: UnixMillis,
}

#[derive(Debug)]
pub(super) struct VerificationCursor {
    pub(super) node: NodeId,
    pub(super) seq: u64,
    /// The previous segment, if it is intact.
    pub(super) prev: Option<SegmentId>,
}

impl RepairState {
    /// On overflow, drops the lowest entry. Repair works backwards, checking a segment against the id in its successor.
    pub(super) fn mark_damaged(&mut self, node: NodeId, seq: u64) {
        self.damaged.insert((node, seq));
        if self.damaged.len() > DAMAGED_MAX {
            self.damaged.pop_first();
            self.more_damaged = true;
        }
    }

    /// When the next timed step is due. Comparisons need no timer, since they run as part of a sync with a peer.
    pub(super) fn next_wake(&self, has_peers: bool) -> Option<UnixMillis> {
        let verify = match &self.verification {
            Some(verification) => Some(verification.next_step),
            None => self.verify_at,
        };
        let repair = (has_peers && !self.damaged.is_empty()).then_some(self.request_at);
        [verify, repair].into_iter().flatten().min()
    }

    /// Counts a request for digests, and returns whether the rate limit allows a reply.
    pub(super) fn may_respond(&mut self, now: UnixMillis) -> bool {
        let (since, count) = self.rate_window;
        if now >= since.plus(RATE_WINDOW) {
            self.rate_window = (now, 1);
            return true;
        }
        self.rate_window.1 = count.saturating_add(1);
        count < RESPONSES_MAX
    }

    pub(super) fn blame_peer(&mut self, now: UnixMillis, mismatch: DigestMismatch) {
        let DigestMismatch { peer, shard } = mismatch;
        self.stats.contradicted += 1;
        if self.divergent.len() >= DIVERGENT_MAX {
            // Evicting a peer costs one more refold, at least an hour from now.
            self.divergent.pop_first();
        }
        let since = now;
        self.divergent.insert(peer, DivergentPeer { since, shard });
    }
}

/// Maximum tracked damaged segments. Another verification finds the rest after these are repaired.
pub(super) const DAMAGED_MAX: usize = crate::reconcile::RANGES_MAX;

const DIVERGENT_MAX: usize = 256;
/// Rate limit for digest requests, enough for four full comparisons. Each request scans 1/32 of the state.
pub(super) const RESPONSES_MAX: u32 = 128;

pub(super) const RATE_WINDOW: Duration = Duration::from_secs(60);
