//! Tracks when each peer of a simulated host last sent data. The node's own [`LinkProgress`] detects stalls from that.

use std::collections::BTreeMap;
use std::time::Duration;

use attic_p2p::progress::LinkProgress;

use crate::index::HostIndex;
use crate::message::StreamKind;

/// The progress of each of a host's links. Times are those of the host's monotonic clock.
#[derive(Default)]
pub(crate) struct PeerLiveness {
    links: BTreeMap<HostIndex, PeerLinkProgress>,
}

#[derive(Default)]
struct PeerLinkProgress {
    progress: LinkProgress,
    next_ping: Duration,
}

impl PeerLiveness {
    pub(crate) fn record_received(
        &mut self,
        now: Duration,
        peer: HostIndex,
        stream: StreamKind,
        len: u64,
    ) {
        let progress = &mut self.links.entry(peer).or_default().progress;
        match stream {
            StreamKind::Response(_) | StreamKind::BulkReplies => {
                progress.record_reply_bytes(now, len)
            }
            StreamKind::Gossip | StreamKind::Requests => progress.record_raw_bytes(now, len),
        }
    }

    /// Pings are not simulated as messages. This takes the result of one, if it is due.
    pub(crate) fn ping(&mut self, now: Duration, peer: HostIndex, round_trip: Duration) {
        let link = self.links.entry(peer).or_default();
        if now >= link.next_ping {
            link.next_ping = now + PING_EVERY;
            link.progress.record_ping(round_trip);
        }
    }

    pub(crate) fn forget(&mut self, peer: HostIndex) {
        self.links.remove(&peer);
    }

    /// A snapshot, which takes the host's other links into account.
    pub(crate) fn progress(&self, peer: HostIndex) -> LinkProgress {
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
        peer: HostIndex,
        since: Duration,
        timeout: Duration,
    ) -> Duration {
        let stalls_at = self.progress(peer).stalls_at(now, since, timeout);
        stalls_at.saturating_sub(now)
    }
}

pub(crate) const PING_EVERY: Duration = Duration::from_secs(20);
