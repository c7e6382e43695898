//! Queries how complete this node's copies of the members' logs are.

use std::collections::BTreeMap;

use attic_p2p::copies::LogSyncState;
use attic_p2p::ids::NodeId;
use attic_p2p::log::LogStore;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::replica::PeerLag;

use crate::directory::view::{DirectoryView, ok_or_log};
use crate::sys::clock::unix_now;

impl DirectoryView {
    pub(crate) fn sync_state(&self) -> LogSyncState {
        if self.replica().is_catching_up() {
            return LogSyncState::CatchingUp;
        }
        // A writer of the bucket can withhold segments, so logs that came from there must be compared with a peer's.
        let is_confirmed = self.has_caught_up() && !self.replica().has_new_from_bucket();
        if self.is_writable() && (is_confirmed || self.is_only_member()) {
            LogSyncState::CaughtUp
        } else {
            LogSyncState::Unconfirmed
        }
    }

    /// Returns whether this node has caught up with any peer since the cluster started.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.replica().has_caught_up()
    }

    /// Returns whether this node has caught up with a connected peer as of their last comparison.
    pub(crate) fn is_in_sync_with_a_peer(&self) -> bool {
        self.replica().is_in_sync_with_any()
    }

    /// Returns whether this node was away for so long that it may have missed removals of paths that the cluster has
    /// forgotten by now. It then announces only new pushes, so that it cannot bring removed paths back.
    pub(crate) fn may_have_missed_removals(&self) -> bool {
        let replica = self.replica();
        !replica.is_in_sync_with_any()
            && replica
                .directory()
                .may_have_missed_removals(self.me, UnixTime(unix_now()))
    }

    /// Returns whether this node may append to its log. After a start, peers may have segments that its disk has lost.
    pub(crate) fn is_writable(&self) -> bool {
        !self.replica().is_starting()
    }

    /// Returns how far the logs of this node and a connected peer differ, or `None` until they have compared them.
    pub(crate) fn lag(&self, peer: NodeId) -> Option<PeerLag> {
        self.replica().lag(peer)
    }

    /// Returns whether segments of a log up to `seq` are still to come. None come from a banned node or a dropped log.
    pub(crate) fn is_missing(&self, node: NodeId, seq: u64) -> bool {
        self.would_accept(node, seq) && !self.is_revoked(node)
    }

    /// Returns whether this node's copy of a log ends before `seq` and may still grow, as a revoked member's may.
    pub(crate) fn would_accept(&self, node: NodeId, seq: u64) -> bool {
        let directory = self.directory();
        directory.seq(node) < seq && !directory.has_forked(node) && !directory.is_forgotten(node)
    }

    /// Returns the time for a use of a path: this node's clock, unless the logs show that it is behind. One member
    /// whose clock is ahead does not count, unless this node's own log is ahead of its clock too.
    pub(crate) fn time_of_use(&self, now: u64) -> u64 {
        let directory = self.directory();
        let written_at = |node| directory.hlc(node) / 1000;
        let others = directory.current_members().map(|member| member.node);
        let mut times: Vec<u64> = others
            .filter(|node| *node != self.me)
            .map(written_at)
            .collect();
        times.sort_unstable();
        if written_at(self.me) <= now {
            times.pop();
        }
        times.pop().unwrap_or(0).max(now)
    }

    /// Returns the number of the last segment of this node's log.
    pub(crate) fn log_end(&self) -> u64 {
        self.directory().seq(self.me)
    }

    pub(crate) fn is_too_long(&self, node: NodeId) -> bool {
        self.replica().is_too_long(node)
    }

    /// Reads about `len_max` bytes of segments that the journal lacks. `journaled` has its last segment of each log.
    pub(crate) fn unjournaled_segments(
        &self,
        journaled: &BTreeMap<NodeId, u64>,
        len_max: usize,
    ) -> UnjournaledSegments {
        let replica = self.replica();
        let log = replica.log();
        let mut unjournaled = UnjournaledSegments {
            segments: Vec::new(),
            journaled: journaled.clone(),
            is_complete: true,
        };
        unjournaled
            .journaled
            .retain(|node, _| !replica.directory().is_forgotten(*node));
        let mut len = 0;
        for node in log.nodes() {
            let Some((first, last)) = log.range(node) else {
                continue;
            };
            let next = journaled.get(&node).map_or(first, |seq| first.max(seq + 1));
            for seq in next..=last {
                if len >= len_max {
                    unjournaled.is_complete = false;
                    return unjournaled;
                }
                // A corrupt segment is journaled once it has been repaired.
                let Some(bytes) = ok_or_log(log.read(node, seq)) else {
                    break;
                };
                len += bytes.len();
                unjournaled.segments.push(bytes.to_vec());
                unjournaled.journaled.insert(node, seq);
            }
        }
        unjournaled
    }

    /// Returns the directory's statistics, the number of segments in all logs, and their size in bytes.
    pub(crate) fn sizes(&self) -> (attic_p2p::directory::DirectoryStats, u64, u64) {
        self.read(|directory, log| {
            (
                directory.stats(),
                log.disk.count_segments(),
                log.disk.total_len_bytes(),
            )
        })
    }
}

/// Log segments that are not in the journal yet.
pub(crate) struct UnjournaledSegments {
    pub(crate) segments: Vec<Vec<u8>>,
    /// The position of each log after these segments.
    pub(crate) journaled: BTreeMap<NodeId, u64>,
    pub(crate) is_complete: bool,
}
