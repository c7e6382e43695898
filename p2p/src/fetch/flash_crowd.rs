//! Divides the work when a *crowd* of nodes fetches one NAR from a few sources that have all of it.
//!
//! Those complete sources should send each section only once, and the crowd then passes it around. So rendezvous
//! hashing ranks the nodes for each section: rank 0 fetches it, and the next takes over if it stalls. A section is
//! *scarce* while nobody in the crowd has it.
//!
//! Neighbours on a LAN *share a line* if even the nearest complete source is far, that is remote, wireless, overloaded
//! or paused. Each section should cross that line once, so each node announces an intent for those that it fetches from
//! there, and the others wait for them.

use std::time::Duration;

use crate::fetch::FetchScheduler;
use crate::fetch::sources::ChunkSource;
use crate::peer_stats::PeerTable;

impl FetchScheduler {
    /// Sets `rank_max` before each scheduling pass. Complete sources are then asked only for scarce sections, and only
    /// if this node's rank for them is at most `rank_max`. `None` sets no limit.
    pub(super) fn update_rendezvous(&mut self, now: Duration, peers: &PeerTable) {
        self.rendezvous.rank_max = None;
        self.rendezvous.has_own_section = false;
        if !self.sources.should_divide_work() {
            return;
        }
        if self.rendezvous.sources_version != self.sources.version {
            self.rendezvous.sources_version = self.sources.version;
            self.rendezvous.ranks = self.sources.ranks(&self.me);
            self.rendezvous.shares_line = self.sources.shares_line();
        }
        let (takeover_after, left_out_after) = self.crowd_timeouts(now, peers);
        // This is the time since another node of the crowd got a scarce section, or a source was added or changed.
        let crowd_stalled_for = now.saturating_sub(self.rendezvous.progressed_at);
        if self.scarce_sections(now).next().is_none() {
            return;
        }
        // A node first finishes its own sections (rank 0). The others wait for those, so `has_own_section` also
        // reserves a request slot for a complete source. Then each `takeover_after` of a stall admits one more rank.
        let has_own_section = self
            .scarce_sections(now)
            .any(|section| self.rendezvous.ranks[section as usize] == 0);
        let rank_max = if has_own_section {
            0
        } else {
            crowd_stalled_for.as_millis() / takeover_after.as_millis()
        };
        self.rendezvous.has_own_section = has_own_section;
        // Unlike the crowd's time above, `self.progressed_at` is when this node itself last got a chunk.
        let is_left_out = now.saturating_sub(self.progressed_at) >= left_out_after;
        if !is_left_out {
            self.rendezvous.rank_max = Some(u16::try_from(rank_max).unwrap_or(u16::MAX));
        }
    }

    /// Returns two timeouts: until the next in rank takes over, and until a node stops waiting for the crowd.
    fn crowd_timeouts(&self, now: Duration, peers: &PeerTable) -> (Duration, Duration) {
        if self.rendezvous.shares_line {
            return (SHARED_LINE_TAKEOVER_AFTER, SHARED_LINE_LEFT_OUT_AFTER);
        }
        // On a slow link the others are as slow as this node, so they get twice the time that a section should take.
        let takeover_after = TAKEOVER_AFTER.max(2 * self.section_time(now, peers));
        (takeover_after, LEFT_OUT_AFTER.max(2 * takeover_after))
    }

    /// The time that an average section takes from the fastest complete source, or zero if no rate is known.
    fn section_time(&self, now: Duration, peers: &PeerTable) -> Duration {
        let complete = self.sources.iter().filter(|(_, source)| source.is_complete);
        let goodput = complete
            .map(|(node, _)| peers.snapshot(now, node).goodput)
            .max();
        let len = self.layout.total_bytes() / u64::from(self.layout.sections());
        let millis = goodput.and_then(|goodput| (len * 1000).checked_div(goodput));
        Duration::from_millis(millis.unwrap_or(0)).min(SECTION_TIME_MAX)
    }

    /// Whether this node's rank lets it request `section` from `source`. Ranks limit only the sources that the whole
    /// crowd competes for: complete ones and, on a shared line, far ones. A section in this node's intent is exempt,
    /// since its neighbours wait for it. One that is no longer scarce is refused, since the crowd can supply it.
    pub(super) fn is_allowed_by_rank(&self, source: &ChunkSource, section: u32) -> bool {
        let is_ranked = source.is_complete || (self.rendezvous.shares_line && source.tier.is_far());
        if !is_ranked || self.intents.is_own(section) {
            return true;
        }
        self.rendezvous.rank_max.is_none_or(|max| {
            self.sources.is_scarce(section) && self.rendezvous.ranks[section as usize] <= max
        })
    }

    /// The scarce sections that this node is missing, except those that it leaves to a neighbour's intent.
    fn scarce_sections(&self, now: Duration) -> impl Iterator<Item = u32> + '_ {
        let missing = (0..self.layout.sections()).filter(|s| !self.stored().contains(*s));
        missing.filter(move |section| {
            self.sources.is_scarce(*section) && !self.intents.is_left_to_neighbour(now, *section)
        })
    }
}

/// The minimum time for which the next in rank waits for progress.
const TAKEOVER_AFTER: Duration = Duration::from_millis(150);
/// A node that receives no chunk for this long ignores the ranks.
const LEFT_OUT_AFTER: Duration = Duration::from_millis(1_500);
/// The same two timeouts on a shared line. They are longer, because a busy neighbour may announce its intent late.
const SHARED_LINE_TAKEOVER_AFTER: Duration = Duration::from_millis(750);
const SHARED_LINE_LEFT_OUT_AFTER: Duration = Duration::from_secs(10);
/// Keeps all waits for the crowd below the time after which a download fails.
const SECTION_TIME_MAX: Duration = Duration::from_secs(5);
