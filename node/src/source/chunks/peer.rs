//! A peer's state in one transfer, and the conditions for scheduling it.

use std::time::Duration;

use attic_p2p::fetch::{STALLED_AFTER, Tier, WAIT_MAX};
use attic_p2p::link::Link;
use attic_p2p::wire::Have;
use tokio::time::Instant;

use crate::exchange::link::Call;

/// A peer that may be a source.
pub(super) struct Peer {
    pub(super) tier: Tier,
    /// Whether it is known to hold the whole NAR.
    pub(super) is_holder: bool,
    /// Whether it is known to download the NAR.
    pub(super) is_downloader: bool,
    pub(super) query: Call,
    pub(super) is_answered: bool,
    pub(super) have: Option<Have>,
    /// Whether the scheduler knows its `tier` and `have`.
    pub(super) is_scheduled: bool,
    /// Its latest intent, until the scheduler gets it.
    pub(super) intent: Option<Vec<u32>>,
    link: Link,
    asked_at: Instant,
}

impl Peer {
    pub(super) fn new(tier: Tier, query: Call, link: Link) -> Peer {
        Peer {
            tier,
            is_holder: false,
            is_downloader: false,
            query,
            is_answered: false,
            have: None,
            is_scheduled: false,
            intent: None,
            link,
            asked_at: Instant::now(),
        }
    }

    pub(super) fn set_tier(&mut self, tier: Tier) {
        self.is_scheduled &= tier == self.tier;
        self.tier = tier;
    }

    pub(super) fn mark_as_downloader(&mut self) {
        if !std::mem::replace(&mut self.is_downloader, true) && self.have == Some(Have::Nothing) {
            self.is_scheduled = false;
        }
    }

    /// Whether this peer's answer is worth waiting for before a source of `tier` is used.
    pub(super) fn holds_back(&self, tier: Tier) -> bool {
        if self.have.is_some() || self.tier >= tier || !tier.is_far() {
            return false;
        }
        let patience = if self.is_holder || self.is_downloader {
            STALLED_AFTER
        } else {
            GUESS_PATIENCE
        };
        self.asked_at.elapsed() < HOLD_BACK_MAX && !self.link.is_stalled(self.asked_at, patience)
    }

    /// Whether this is a holder whose answer waits behind others on a living link.
    pub(super) fn is_awaited(&self) -> bool {
        self.is_holder
            && self.have.is_none()
            && self.tier != Tier::Origin
            && self.asked_at.elapsed() < WAIT_MAX
            && !self.is_silent()
    }

    pub(super) fn may_deliver(&self) -> bool {
        self.have != Some(Have::Nothing) && !self.is_silent()
    }

    fn is_silent(&self) -> bool {
        self.link.is_stalled(self.asked_at, STALLED_AFTER)
    }

    /// Whether it has chunks, and its link carries more than short answers, to whichever download.
    pub(super) fn is_delivering(&self) -> bool {
        let is_alive = self.link.has_delivered_since(self.asked_at) && !self.is_silent();
        self.has_chunks() && (is_alive || self.tier == Tier::Origin)
    }

    fn has_chunks(&self) -> bool {
        matches!(self.have, Some(Have::Complete | Have::Partial(_)))
    }

    /// The peer of the lowest rank is asked for the manifest first.
    pub(super) fn manifest_rank(&self) -> impl Ord + use<> {
        let has_chunks = self.has_chunks();
        let is_guess = !has_chunks && !self.is_holder;
        (!has_chunks, self.tier == Tier::Origin, is_guess, self.tier)
    }
}

/// For a peer that is asked on the off chance. Part of this passes anyway, while the manifest comes.
const GUESS_PATIENCE: Duration = Duration::from_millis(300);
/// Less than a download lasts without a source.
const HOLD_BACK_MAX: Duration = Duration::from_secs(3);
