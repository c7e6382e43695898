//! The state of one peer, or of the bucket, in the transfer of one NAR.
//!
//! The transfer queries each peer for the sections that it has. The reply goes to the scheduler, which assigns chunks
//! to sources at once. So a far peer's reply is delayed a little, in favour of nearer peers.
//!
//! The query stays open for updates, and a `TransferPeer` lasts as long as it does. A peer has *stalled* if its link
//! has delivered next to nothing, for any download, within a timeout that begins with the query.

use std::time::Duration;

use attic_p2p::fetch::{FetchEvent, STALLED_AFTER, SourceTier, WAIT_MAX};
use attic_p2p::ids::NodeId;
use attic_p2p::link::{PeerLink, Reachability};
use attic_p2p::progress::RATE_SPAN;
use attic_p2p::wire::{HeldSections, SectionSet};
use tokio::time::Instant;

use crate::cluster::exchange::request_stream::PendingCall;

pub(super) struct TransferPeer {
    pub(super) tier: SourceTier,
    /// Whether the peer is known to have the complete NAR.
    pub(super) is_holder: bool,
    /// Whether the peer is known to download the NAR.
    is_downloader: bool,
    pub(super) query: PendingCall,
    /// Whether any reply to `query` has arrived, if only the names of other downloaders.
    pub(super) has_replied: bool,
    /// The sections that the peer has, or `None` until it reports them.
    pub(super) have: Option<HeldSections>,
    /// Whether the peer could not send a chunk of those sections.
    pub(super) has_lost_chunk: bool,
    /// Whether the scheduler has yet to learn the latest `tier` and `have`.
    has_changed: bool,
    /// The sections that the peer fetches from a far source, so that this node can get them from it instead. They are
    /// kept here until the scheduler is told.
    intent: Option<Vec<u32>>,
    link: PeerLink,
    queried_at: Instant,
    /// When the peer last sent a chunk of this NAR, or else `queried_at`.
    pub(super) chunk_at: Instant,
}

impl TransferPeer {
    pub(super) fn new(tier: SourceTier, query: PendingCall, link: PeerLink) -> Self {
        Self {
            tier,
            is_holder: false,
            is_downloader: false,
            query,
            has_replied: false,
            have: None,
            has_lost_chunk: false,
            has_changed: true,
            intent: None,
            link,
            queried_at: Instant::now(),
            chunk_at: Instant::now(),
        }
    }

    pub(super) fn set_tier(&mut self, tier: SourceTier) {
        if std::mem::replace(&mut self.tier, tier) != tier {
            self.has_changed = true;
        }
    }

    pub(super) fn set_have(&mut self, have: HeldSections) {
        self.have = Some(have);
        self.has_changed = true;
    }

    pub(super) fn set_intent(&mut self, sections: Vec<u32>) {
        self.intent = Some(sections);
        self.resend_if_forgotten();
    }

    pub(super) fn mark_as_downloader(&mut self) {
        if !std::mem::replace(&mut self.is_downloader, true) {
            self.resend_if_forgotten();
        }
    }

    /// The scheduler forgets a peer that reports `Nothing`. This one will soon have chunks, so it is announced again.
    fn resend_if_forgotten(&mut self) {
        if self.have == Some(HeldSections::Nothing) {
            self.has_changed = true;
        }
    }

    pub(super) fn has_updates(&self) -> bool {
        self.have.is_some() && (self.has_changed || self.intent.is_some())
    }

    /// Returns the events that update the scheduler of a NAR with `len` sections. The scheduler forgets a peer that has
    /// `Nothing`, so one that has an intent or `shares_work` (fetches the same far NAR) is reported with an empty set.
    pub(super) fn take_updates(
        &mut self,
        node: NodeId,
        len: u32,
        shares_work: bool,
    ) -> Vec<FetchEvent> {
        let mut events = Vec::new();
        if self.has_changed
            && let Some(mut have) = self.have.clone()
        {
            if have == HeldSections::Nothing && (shares_work || self.intent.is_some()) {
                have = HeldSections::Partial(SectionSet::empty(len));
            }
            let tier = self.tier;
            events.push(FetchEvent::SourceAnnounced { node, tier, have });
            self.has_changed = false;
        }
        if let Some(sections) = self.intent.take() {
            events.push(FetchEvent::Intent { node, sections });
        }
        events
    }

    /// Returns whether a far source of `tier` must wait, because this peer is nearer and may yet report its sections.
    pub(super) fn is_worth_awaiting_before(&self, tier: SourceTier) -> bool {
        if self.have.is_some() || self.tier >= tier || !tier.is_far() {
            return false;
        }
        if tier == SourceTier::Wireless {
            // Wi-Fi is a last resort, so the wait is long. If no wired holder is alive, callers pass `Lan` instead.
            return self.is_holder && self.is_alive();
        }
        // A peer that is only guessed to have chunks gets less time than one that is known to have or fetch the NAR.
        let timeout = if self.is_holder || self.is_downloader {
            STALLED_AFTER
        } else {
            GUESS_TIMEOUT
        };
        self.queried_at.elapsed() < DEAD_AFTER && !self.link.is_stalled(self.queried_at, timeout)
    }

    /// Returns whether the download must not fail yet, because this holder's reply is only queued behind other data.
    pub(super) fn is_awaited(&self) -> bool {
        self.is_holder
            && self.have.is_none()
            && self.queried_at.elapsed() < WAIT_MAX
            && !self.has_stalled()
    }

    /// Returns whether the search for sources may count on this peer: it has not reported `Nothing` or stalled for 1 s.
    pub(super) fn may_deliver(&self) -> bool {
        self.have != Some(HeldSections::Nothing) && !self.has_stalled()
    }

    /// Returns whether a wired holder still keeps the transfer off wireless peers. Unlike [`Self::may_deliver`], it
    /// allows 3 s of silence, for a congested access point. Only the last second of it must follow this query, so that
    /// each NAR of a closure does not wait that long again.
    pub(super) fn is_alive(&self) -> bool {
        let is_dead = self.has_stalled() && self.link.silence() >= DEAD_AFTER;
        self.have != Some(HeldSections::Nothing) && !is_dead && !self.is_withholding()
    }

    /// Returns whether this NAR's chunks are overdue. They may be queued for long if the link delivers other NARs.
    fn is_withholding(&self) -> bool {
        let waited = self.chunk_at.elapsed();
        if waited < IDLE_MAX {
            return false;
        }
        waited >= QUEUED_MAX || !self.link.has_delivered_since(Instant::now() - IDLE_MAX)
    }

    pub(super) fn is_missing_chunks(&self) -> bool {
        self.has_lost_chunk
            || matches!(
                self.have,
                Some(HeldSections::Nothing | HeldSections::Partial(_))
            )
    }

    pub(super) fn is_given_up(&self) -> bool {
        self.link.reachability() == Reachability::GivenUp
    }

    fn has_stalled(&self) -> bool {
        self.link.is_stalled(self.queried_at, STALLED_AFTER)
    }

    /// Returns whether Nix clients should keep waiting: the peer has chunks, and is sending bulk data for any download.
    pub(super) fn is_delivering(&self) -> bool {
        let is_sending = self.link.has_delivered_since(self.queried_at) && !self.has_stalled();
        self.has_chunks() && !self.has_lost_chunk && is_sending
    }

    fn has_chunks(&self) -> bool {
        matches!(
            self.have,
            Some(HeldSections::Complete | HeldSections::Partial(_))
        )
    }

    /// Returns a sort key. The manifest is first requested from the peer with the lowest key: one that reports chunks,
    /// preferably not the bucket, whose requests are billed, and then the nearest known holder.
    pub(super) fn manifest_rank(&self) -> impl Ord + use<> {
        let has_chunks = self.has_chunks();
        let is_guess = !has_chunks && !self.is_holder;
        (
            !has_chunks,
            self.tier == SourceTier::Origin,
            is_guess,
            self.tier,
        )
    }
}

/// Limits the wait for a peer that is not known to have or download the NAR. It overlaps the wait for the manifest.
const GUESS_TIMEOUT: Duration = Duration::from_millis(300);
/// This is below the 5 s after which a download without a source fails.
const DEAD_AFTER: Duration = Duration::from_secs(3);
/// This elapses before a download fails because its links deliver next to nothing.
const IDLE_MAX: Duration = Duration::from_secs(RATE_SPAN.as_secs() * 2 / 3);
/// This elapses before a download without a new chunk fails in any case.
const QUEUED_MAX: Duration = Duration::from_secs(WAIT_MAX.as_secs() / 2);

#[cfg(test)]
mod tests {
    use attic_p2p::link::LinkTable;
    use tokio::sync::mpsc;
    use tokio::time::advance;

    use super::*;
    use crate::cluster::exchange::request_stream::ReplyRecipient;

    fn queried_holder(link: &PeerLink) -> TransferPeer {
        let (listener, _inbox) = mpsc::channel(1);
        let id = ReplyRecipient::new(NodeId::from_bytes([1; 32]), &listener).call;
        let query = PendingCall::from_task(id, tokio::spawn(async {}).abort_handle());
        TransferPeer::new(SourceTier::Lan, query, link.clone())
    }

    #[tokio::test(start_paused = true)]
    async fn silence_before_a_query_shortens_the_wait_for_a_wired_holder() {
        let link = LinkTable::default().link_to(NodeId::from_bytes([1; 32]));
        let first = queried_holder(&link);
        advance(STALLED_AFTER).await;
        assert!(first.is_alive());
        advance(DEAD_AFTER).await;
        assert!(!first.is_alive());

        let second = queried_holder(&link);
        assert!(second.is_alive());
        advance(STALLED_AFTER).await;
        assert!(!second.is_alive());
    }
}
