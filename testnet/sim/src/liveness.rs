//! Tracks when each peer of a simulated host last sent data. The node's own [`LinkProgress`] detects stalls from that.

use std::collections::BTreeMap;
use std::time::Duration;

use attic_p2p::progress::LinkProgress;

use crate::index::Index;
use crate::message::Stream;

/// The progress of each of a host's links. Times are those of the host's monotonic clock.
#[derive(Default)]
pub(crate) struct Liveness {
    links: BTreeMap<Index, PeerLink>,
}

#[derive(Default)]
struct PeerLink {
    progress: LinkProgress,
    next_ping: Duration,
}

impl Liveness {
    pub(crate) fn hear(&mut self, now: Duration, peer: Index, stream: Stream, len: u64) {
        let progress = &mut self.links.entry(peer).or_default().progress;
        match stream {
            Stream::Response(_) | Stream::BulkAnswers => progress.record_reply_bytes(now, len),
            Stream::Gossip | Stream::Requests => progress.record_raw_bytes(now, len),
        }
    }

    /// Pings are not simulated as messages. This takes the result of one, if it is due.
    pub(crate) fn ping(&mut self, now: Duration, peer: Index, round_trip: Duration) {
        let link = self.links.entry(peer).or_default();
        if now >= link.next_ping {
            link.next_ping = now + PING_EVERY;
            link.progress.record_ping(round_trip);
        }
    }

    pub(crate) fn forget(&mut self, peer: Index) {
        self.links.remove(&peer);
    }

    /// A snapshot, which takes the host's other links into account.
    pub(crate) fn progress(&self, peer: Index) -> LinkProgress {
        let mut progress = self
            .links
            .get(&peer)
            .map_or_else(LinkProgress::default, |link| link.progress);
        if progress.is_far() {
            for (_, link) in self.links.iter().filter(|(other, _)| **other != peer) {
                progress.account_for_other(&link.progress);
            }
        }
        progress
    }

    /// Returns how long a caller that has waited since `since` keeps waiting, unless more data arrives.
    pub(crate) fn time_left(
        &self,
        now: Duration,
        peer: Index,
        since: Duration,
        patience: Duration,
    ) -> Duration {
        let stalls_at = self.progress(peer).stalls_at(now, since, patience);
        stalls_at.saturating_sub(now)
    }
}

pub(crate) const PING_EVERY: Duration = Duration::from_secs(20);
