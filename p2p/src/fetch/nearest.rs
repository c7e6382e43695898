//! The rules by which a download prefers near sources.
//!
//! Far and paused sources get no request for a section that a nearer one has, or has announced an intent to fetch. The
//! costlier a far source is, the longer the download waits for a busy near one.

use std::time::Duration;

use super::requests::SentRequest;
use super::sources::ChunkSource;
use super::{FetchAction, FetchScheduler, STALLED_AFTER, SourceTier};
use crate::ids::NodeId;
use crate::link_speed::OUTRUN_FACTOR;
use crate::peer_stats::{DownloadUrgency, PeerSnapshot, PeerTable};

impl FetchScheduler {
    /// The nearer sources that take priority over `node`. It gets no request for a section that one of them has.
    pub(super) fn sources_preferred_to(
        &self,
        now: Duration,
        node: &NodeId,
        peers: &PeerTable,
    ) -> Vec<NodeId> {
        let tier = self.sources.tier(node).unwrap_or(SourceTier::Lan);
        let goodput = peers.snapshot(now, node).goodput;
        let is_fast_enough = |near: &NodeId| !is_much_slower(&peers.snapshot(now, near), goodput);
        let is_preferred = |near: &NodeId, source: &ChunkSource| match tier {
            SourceTier::Lan | SourceTier::Origin => source.is_ready(now),
            SourceTier::Crowded | SourceTier::Site | SourceTier::Wan => {
                source.is_worth_waiting_for(now, BUSY_BEFORE_FAR) && is_fast_enough(near)
            }
            SourceTier::Wireless => true,
            SourceTier::Paused => source.is_worth_waiting_for(now, BUSY_BEFORE_PAUSED),
        };
        // A wireless source waits for a wired one, so a source that waited for it in turn might never be used.
        self.sources
            .iter()
            .filter(|(_, source)| source.tier < tier && source.tier != SourceTier::Wireless)
            .filter(|(near, source)| is_preferred(near, source))
            .map(|(near, _)| *near)
            .collect()
    }

    /// Whether a late request may move to a source of `tier`. To move farther, it must have stalled or waited long. The
    /// same applies while any source is `Crowded`, because every reply is then queued and would arrive twice.
    pub(super) fn may_move_request(
        &self,
        now: Duration,
        request: &SentRequest,
        tier: SourceTier,
        peers: &PeerTable,
    ) -> bool {
        let is_farther = tier.is_far() && self.sources.tier(&request.node) < Some(tier);
        if !is_farther && !self.sources.has_crowded_holder() {
            return true;
        }
        let age = now.saturating_sub(request.issued_at);
        match tier {
            // On busy Wi-Fi a stall says little. The caller re-rates wireless sources once no wired one is alive.
            SourceTier::Wireless => false,
            SourceTier::Paused => age >= BUSY_BEFORE_PAUSED || is_stalled(now, request, peers),
            _ => age >= BUSY_BEFORE_FAR || is_stalled(now, request, peers),
        }
    }

    /// Whether to cancel the requests to `node`: it was wired, is now rated far, and a nearer source has the whole NAR.
    pub(super) fn has_become_too_far(&self, node: &NodeId, tier: SourceTier) -> bool {
        let was_wired = matches!(
            self.sources.tier(node),
            Some(SourceTier::Lan | SourceTier::Crowded)
        );
        let mut sources = self.sources.iter();
        was_wired
            && !tier.is_local()
            && sources
                .any(|(other, source)| other != node && source.is_complete && source.tier < tier)
    }

    /// Announces an intent for the sections that were requested from a source before it turned out to be far.
    pub(super) fn announce_requests_to(&mut self, node: NodeId) {
        for request in self.requests.in_flight.values() {
            if request.node == node {
                self.intents.add_own(request.section);
            }
        }
    }

    /// Records the intent of a neighbour (a `Lan` source). If two nodes announce one section, the lower id fetches it.
    pub(super) fn on_intent(&mut self, now: Duration, node: NodeId, sections: Vec<u32>) {
        if self.sources.tier(&node) != Some(SourceTier::Lan) {
            return;
        }
        if node < self.me {
            self.intents.retain_own(|own| !sections.contains(own));
        }
        self.intents.set_neighbour(now, node, sections);
        let is_left = |section| self.intents.is_left_to_neighbour(now, section);
        if self.needed().any(is_left) {
            // Waiting for a neighbour must not count towards the timeout for making no progress.
            self.deferred_at = now;
        }
    }

    /// Repeats this node's intent when it is due, but only for sections that are still arriving.
    pub(super) fn renew_intent(&mut self, now: Duration, peers: &PeerTable) {
        self.intents
            .retain_own(|own| !self.chunks.stored.contains(*own));
        let Some(mut sections) = self.intents.take_due(now) else {
            return;
        };
        sections.retain(|section| self.is_section_arriving(now, *section, peers));
        self.intents.retain_own(|own| sections.contains(own));
        if !sections.is_empty() {
            self.actions.push(FetchAction::Intent { sections });
        }
    }

    fn is_section_arriving(&self, now: Duration, section: u32, peers: &PeerTable) -> bool {
        let mut in_flight = self.requests.in_flight.values();
        match in_flight.find(|request| request.section == section) {
            Some(request) => !is_stalled(now, request, peers),
            // A background copy yields to all other downloads, so its next request may be far off.
            None => self.urgency != DownloadUrgency::Copy && self.sources.has_source_for(section),
        }
    }
}

fn is_stalled(now: Duration, request: &SentRequest, peers: &PeerTable) -> bool {
    let link = peers.snapshot(now, &request.node).link;
    link.silence(now, request.issued_at) >= STALLED_AFTER
}

/// Whether a near source has a queue of over half a second, and a far one is unmeasured or four times as fast.
fn is_much_slower(near: &PeerSnapshot, far_goodput: u64) -> bool {
    let has_queue = near.goodput > 0 && near.outstanding > near.goodput / 2;
    has_queue && (far_goodput == 0 || far_goodput / u64::from(OUTRUN_FACTOR) > near.goodput)
}

/// How long a nearer source may be busy before a farther one is used.
const BUSY_BEFORE_FAR: Duration = Duration::from_secs(2);
/// The same delay for a paused source. It outlasts the turn that a busy member gives to one requester.
const BUSY_BEFORE_PAUSED: Duration = Duration::from_secs(20);
