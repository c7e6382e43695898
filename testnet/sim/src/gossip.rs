//! Models the gossipsub behaviour visible to the protocol above it.
//!
//! Each host forwards only the messages its replica accepts, to a few neighbours in a random mesh.
//! Once a second it advertises recent message ids to some other peers, which request the messages
//! they missed. Messages may be lost, duplicated or reordered.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use crate::index::HostIndex;

/// A prefix of the message's BLAKE3 hash.
pub(crate) type MessageId = [u8; 16];

#[derive(Debug, Default)]
pub(crate) struct GossipState {
    pub(crate) mesh: BTreeSet<HostIndex>,
    /// Received message ids and their arrival times.
    pub(super) seen: BTreeSet<MessageId>,
    seen_at: VecDeque<(Duration, MessageId)>,
    /// Messages kept for peers that missed them.
    pub(super) recent: VecDeque<(Duration, MessageId, Bytes)>,
    pub(super) round_planned: bool,
    /// Rejected messages per peer.
    pub(super) rejected: BTreeMap<HostIndex, u32>,
}

impl GossipState {
    /// Records a message; false for a duplicate.
    pub(super) fn is_new(&mut self, now: Duration, id: MessageId, forgets: bool) -> bool {
        while let Some((at, old)) = self.seen_at.front().copied()
            && forgets
            && at + SEEN_FOR < now
        {
            self.seen.remove(&old);
            self.seen_at.pop_front();
        }
        let is_new = self.seen.insert(id);
        if is_new {
            self.seen_at.push_back((now, id));
        }
        is_new
    }

    pub(super) fn keep(&mut self, now: Duration, id: MessageId, bytes: Bytes) {
        let expired = self.recent.partition_point(|kept| kept.0 + HISTORY < now);
        self.recent.drain(..expired);
        self.recent.push_back((now, id, bytes));
    }

    /// Time between the oldest and newest remembered message.
    pub(crate) fn remembered_span(&self) -> Duration {
        match (self.seen_at.front(), self.seen_at.back()) {
            (Some((oldest, _)), Some((newest, _))) => *newest - *oldest,
            (_, _) => Duration::ZERO,
        }
    }
}

const HISTORY: Duration = Duration::from_secs(10);
pub(crate) const SEEN_FOR: Duration = Duration::from_mins(2);
