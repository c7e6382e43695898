//! Decides when a download that receives no chunks fails.

use std::time::Duration;

use super::{FetchError, FetchScheduler, NO_SOURCE_AFTER, WAIT_MAX};
use crate::peer_stats::{DownloadUrgency, PeerTable};
use crate::progress::RATE_SPAN;

impl FetchScheduler {
    /// Fails if the download makes no progress, or no source has any needed section for `NO_SOURCE_AFTER`.
    pub(super) fn check_starvation(
        &mut self,
        now: Duration,
        peers: &PeerTable,
    ) -> Option<FetchError> {
        if !self.requests.is_empty() {
            self.sourceless_since = None;
            return self.check_progress(now, peers);
        }
        // The rest scans all sections, so it runs only periodically. The caller sets `checked_at` to `now` when due.
        if self.checked_at != Some(now) {
            return None;
        }
        if self.needed().next().is_none() {
            // All sections within the read-ahead are here, so the download waits for its client.
            self.sourceless_since = None;
            self.progressed_at = now;
            return None;
        }
        let is_offered = |section| self.sources.has_source_for(section);
        if !self.needed().any(is_offered) {
            let since = *self.sourceless_since.get_or_insert(now);
            return (now >= since + NO_SOURCE_AFTER).then_some(FetchError::NoSource);
        }
        self.sourceless_since = None;
        // Yielding a peer to a more urgent download is a reason to wait, not a failure.
        let mut nodes = self.sources.iter().map(|(node, _)| node);
        if nodes.any(|node| peers.is_outranked(self.urgency, node)) {
            self.deferred_at = now;
        }
        self.check_progress(now, peers)
    }

    /// Fails after 30 s (`RATE_SPAN`) with neither a new chunk (`progressed_at`) nor a reason to wait (`deferred_at`),
    /// unless a useful source is still sending. If a client is waiting, 240 s (`WAIT_MAX`) without a chunk always fail.
    fn check_progress(&self, now: Duration, peers: &PeerTable) -> Option<FetchError> {
        if self.urgency < DownloadUrgency::Ahead && now >= self.progressed_at + WAIT_MAX {
            return Some(FetchError::NoProgress);
        }
        let since = self.progressed_at.max(self.deferred_at);
        if now < since + RATE_SPAN {
            return None;
        }
        // `trickles_at` is when the link will have been below the minimum data rate for 30 s. The data of other
        // downloads counts towards that rate, since this download may just be queued behind them.
        let is_useful_source_sending = self.sources.iter().any(|(node, source)| {
            now < peers.snapshot(now, node).link.trickles_at(since)
                && self.needed().any(|section| source.have.contains(section))
        });
        (!is_useful_source_sending).then_some(FetchError::NoProgress)
    }
}
