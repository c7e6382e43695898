//! Estimates how many segments this node is behind each peer, and each peer behind this node.

use std::collections::BTreeMap;

use crate::ids::NodeId;
use crate::log::LogStore;
use crate::reconcile::{AbbreviatedTip, tips_in_groups};
use crate::replica::Replica;
use crate::replica::peers::{PeerLag, SyncProgress, SyncStep};

impl<L: LogStore> Replica<L> {
    /// How far apart this node and a connected peer are; `None` as long as they have not compared.
    pub fn lag(&self, peer: NodeId) -> Option<PeerLag> {
        let known = self.lags.get(&peer)?;
        let directory = &self.directory;
        let is_ahead = |author, seq| seq > directory.seq(author) && !directory.is_forgotten(author);
        let tips = known.tips.iter();
        // Counts the segments not yet received. A log that is all received but not yet applied still counts as 1.
        let behind = tips
            .filter(|(author, seq)| is_ahead(**author, **seq))
            .map(|(author, seq)| seq.saturating_sub(directory.next_missing_seq(*author)) + 1);
        Some(PeerLag {
            behind: behind.fold(0, u64::saturating_add),
            peer_missing: known.peer_missing,
        })
    }

    /// Whether this node has all segments that some connected peer had at their last comparison.
    pub fn is_in_sync_with_any(&self) -> bool {
        self.lags.keys().any(|peer| {
            let behind = self.lag(*peer).map(|lag| lag.behind);
            behind == Some(0) && !self.sync.sessions.contains_key(peer)
        })
    }

    /// Whether this node is fetching segments and is in sync with no peer, or is reading the bucket.
    pub fn is_catching_up(&self) -> bool {
        let mut peers = self.sync.sessions.keys();
        let is_behind = peers.any(|peer| self.lag(*peer).is_none_or(|lag| lag.behind > 0));
        self.sync.is_reading_bucket || (is_behind && !self.is_in_sync_with_any())
    }

    /// Records whether the copy of the logs in the S3 bucket is being read, so that more segments are to come.
    pub fn set_reading_bucket(&mut self, is_reading: bool) {
        self.sync.is_reading_bucket = is_reading;
    }

    /// Whether segments have come from the bucket since the last comparison with a peer. They may be incomplete, since
    /// the member that copies the logs to the bucket can withhold segments.
    pub fn has_new_from_bucket(&self) -> bool {
        self.sync.has_new_from_bucket
    }

    /// Schedules a session with a peer. Saves the id of the last request sent, so that earlier sessions do not count.
    pub fn request_comparison(&mut self, peer: NodeId) {
        self.sync.requested.insert(peer, self.sync.next_id);
        self.sync.sync_soon(peer);
    }

    /// Whether this node has fetched all that the peer had at the last [`Replica::request_comparison`].
    pub fn has_compared(&self, peer: NodeId) -> bool {
        !self.sync.requested.contains_key(&peer)
    }

    /// How far the fetching of logs has come. Sessions that only compare hashes or repair damage are not fetching.
    pub fn sync_progress(&self) -> SyncProgress {
        let sessions = self.sync.sessions.values();
        let is_fetching = sessions.clone().any(|session| match session.step {
            // These four steps request the peer's tips or missing segments.
            SyncStep::Tips { .. } | SyncStep::Pull { .. } => true,
            SyncStep::Probe { .. } | SyncStep::Awaited => true,
            SyncStep::Hello | SyncStep::Shards { .. } | SyncStep::Repair => false,
        });
        let left = sessions
            .flat_map(|session| &session.targets)
            .map(|target| self.missing(target))
            .fold(0, u64::saturating_add);
        SyncProgress {
            fetched: self.sync.fetched,
            left: is_fetching.then_some(left),
        }
    }

    /// Records that a peer has this segment, or one after it.
    pub(super) fn record_peer_tip(&mut self, peer: NodeId, author: NodeId, seq: u64) {
        if let Some(known) = self.lags.get_mut(&peer)
            && (known.tips.len() < TIPS_MAX || known.tips.contains_key(&author))
        {
            let tip = known.tips.entry(author).or_default();
            *tip = seq.max(*tip);
        }
    }

    /// Records one batch of a peer's tips. Logs are split into 64 groups by author, and `theirs` must have all tips of
    /// the groups whose bit is set in `groups`. The batches add up in `peer_missing`, which each session resets.
    pub(super) fn record_tips(&mut self, peer: NodeId, theirs: &[AbbreviatedTip], groups: u64) {
        let theirs: BTreeMap<NodeId, u64> = theirs.iter().map(|tip| (tip.node, tip.seq)).collect();
        let (mine, _) = tips_in_groups(&self.directory.tips(), groups);
        let peer_missing = mine.iter().map(|tip| {
            let their_seq = theirs.get(&tip.node).copied().unwrap_or(0);
            tip.seq.saturating_sub(their_seq)
        });
        if let Some(known) = self.lags.get_mut(&peer) {
            known.peer_missing = peer_missing.fold(known.peer_missing, u64::saturating_add);
        }
        for (author, seq) in theirs {
            if seq > self.directory.seq(author) {
                self.record_peer_tip(peer, author, seq);
            }
        }
    }
}

/// The most log tips that are remembered for one peer. They take 40 KiB.
const TIPS_MAX: usize = 1024;
