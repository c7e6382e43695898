//! Estimates how many log segments this node is behind each peer, and each peer behind this node. A *session* is one
//! comparison of logs with a peer, and a log's *tip* is its last segment.

use std::collections::BTreeMap;

use crate::ids::NodeId;
use crate::log::Log;
use crate::reconcile::{TipHint, tips_in};
use crate::replica::Replica;
use crate::replica::peers::{Lag, Step, SyncProgress};

impl<L: Log> Replica<L> {
    /// How far apart this node and a connected peer are; `None` as long as they have not compared.
    pub fn lag(&self, peer: NodeId) -> Option<Lag> {
        let known = self.lags.get(&peer)?;
        // The parts of a checkpoint count as they arrive, though they are folded only with the last.
        let behind = known
            .ends
            .iter()
            .filter(|(author, seq)| {
                **seq > self.directory.seq(**author) && !self.directory.is_forgotten(**author)
            })
            .map(|(author, seq)| seq.saturating_sub(self.directory.next_wanted(*author)) + 1);
        Some(Lag {
            behind: behind.fold(0, u64::saturating_add),
            lacks: known.lacks,
        })
    }

    /// Whether this node has all segments that some connected peer had at their last comparison.
    pub fn has_all_of_a_peer(&self) -> bool {
        self.lags.keys().any(|peer| {
            let behind = self.lag(*peer).map(|lag| lag.behind);
            behind == Some(0) && !self.sync.sessions.contains_key(peer)
        })
    }

    /// Whether this node is fetching segments and is in sync with no peer, or is reading the bucket.
    pub fn is_catching_up(&self) -> bool {
        let mut peers = self.sync.sessions.keys();
        let is_behind = peers.any(|peer| self.lag(*peer).is_none_or(|lag| lag.behind > 0));
        self.sync.is_reading_bucket || (is_behind && !self.has_all_of_a_peer())
    }

    /// Records whether older segments are being read from the bucket, with later ones to come.
    pub fn set_reading_bucket(&mut self, is_reading: bool) {
        self.sync.is_reading_bucket = is_reading;
    }

    /// Whether segments have come from the bucket since the last comparison with a peer. They may be incomplete, since
    /// a writer of the bucket can withhold segments.
    pub fn has_news_from_bucket(&self) -> bool {
        self.sync.has_news_from_bucket
    }

    /// Compares the logs with a peer, starting at the next event.
    pub fn request_comparison(&mut self, peer: NodeId) {
        self.sync.requested.insert(peer, self.sync.next_id);
        self.sync.sync_soon(peer);
    }

    /// Whether this node has fetched all that the peer had at the last [`Replica::request_comparison`].
    pub fn has_compared(&self, peer: NodeId) -> bool {
        !self.sync.requested.contains_key(&peer)
    }

    /// How far the fetching of logs has come.
    pub fn sync_progress(&self) -> SyncProgress {
        let sessions = self.sync.sessions.values();
        let is_fetching = sessions.clone().any(|session| {
            matches!(
                session.step,
                Step::Tips { .. } | Step::Pull { .. } | Step::Probe { .. } | Step::Awaited
            )
        });
        let left = sessions
            .flat_map(|session| &session.wants)
            .map(|want| self.missing(want))
            .fold(0, u64::saturating_add);
        SyncProgress {
            fetched: self.sync.fetched,
            left: is_fetching.then_some(left),
        }
    }

    /// Records that a peer has this segment, or one after it.
    pub(super) fn note_end(&mut self, peer: NodeId, author: NodeId, seq: u64) {
        if let Some(known) = self.lags.get_mut(&peer)
            && (known.ends.len() < ENDS_MAX || known.ends.contains_key(&author))
        {
            let end = known.ends.entry(author).or_default();
            *end = seq.max(*end);
        }
    }

    /// Records a peer's tips. They must be complete for `groups`, which has a bit for each group of logs.
    pub(super) fn note_tips(&mut self, peer: NodeId, theirs: &[TipHint], groups: u64) {
        let theirs: BTreeMap<NodeId, u64> = theirs.iter().map(|tip| (tip.node, tip.seq)).collect();
        let (mine, _) = tips_in(&self.directory.tips(), groups);
        let lacks = mine.iter().map(|tip| {
            let end = theirs.get(&tip.node).copied().unwrap_or(0);
            tip.seq.saturating_sub(end)
        });
        if let Some(known) = self.lags.get_mut(&peer) {
            known.lacks = lacks.fold(known.lacks, u64::saturating_add);
        }
        for (author, seq) in theirs {
            if seq > self.directory.seq(author) {
                self.note_end(peer, author, seq);
            }
        }
    }
}

/// The most log tips that are remembered for one peer. They take 40 KiB.
const ENDS_MAX: usize = 1024;
