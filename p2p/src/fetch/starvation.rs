//! Decides when a NAR download that receives no chunks looks for more sources, and when it fails. Sources announce
//! *sections* (runs of chunks). The `needed` ones are those missing within the read-ahead of the reading client.

use std::time::Duration;

use super::{FetchAction, FetchError, FetchScheduler, NO_SOURCE_AFTER, WAIT_MAX};
use crate::peer_stats::{DownloadUrgency, PeerTable};
use crate::progress::RATE_SPAN;

impl FetchScheduler {
    /// Looks for more sources while no request is in flight. Returns an error if waiting is of no use.
    pub(super) fn check_starvation(
        &mut self,
        now: Duration,
        peers: &PeerTable,
    ) -> Option<FetchError> {
        if !self.requests.is_empty() {
            self.starved_since = None;
            self.sourceless_since = None;
            return self.check_progress(now, peers);
        }
        // The rest scans all sections, so it runs only with the periodic check, not for every event.
        if self.checked_at != Some(now) {
            return None;
        }
        if self.needed().next().is_none() {
            // All sections within the read-ahead are here, so the download waits for its client.
            self.starved_since = None;
            self.sourceless_since = None;
            self.progressed_at = now;
            return None;
        }
        let is_offered = |section| self.sources.has_source_for(section);
        let has_source = self.needed().any(is_offered);
        let since = *self.starved_since.get_or_insert(now);
        let may_search = self.searched_at.is_none_or(|at| now >= at + SEARCH_EVERY);
        if may_search && (!has_source || now >= since + SEARCH_AFTER) {
            self.searched_at = Some(now);
            self.actions.push(FetchAction::FindSources);
        }
        if !has_source {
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

    /// Fails after 30 s (`RATE_SPAN`) without a chunk or a reason to wait, unless a source's link still has the minimum
    /// rate (until `trickles_at`), for whichever download. A client waits at most 240 s for a chunk.
    fn check_progress(&self, now: Duration, peers: &PeerTable) -> Option<FetchError> {
        if self.urgency == DownloadUrgency::Client && now >= self.progressed_at + WAIT_MAX {
            return Some(FetchError::NoProgress);
        }
        let since = self.progressed_at.max(self.deferred_at);
        if now < since + RATE_SPAN {
            return None;
        }
        let is_queued = self.sources.iter().any(|(node, source)| {
            now < peers.snapshot(now, node).link.trickles_at(since)
                && self.needed().any(|section| source.have.contains(section))
        });
        (!is_queued).then_some(FetchError::NoProgress)
    }
}

/// The shortest time between two searches for more sources.
const SEARCH_EVERY: Duration = Duration::from_secs(1);
/// A search also begins when the known sources have taken no request for so long.
const SEARCH_AFTER: Duration = Duration::from_millis(500);
