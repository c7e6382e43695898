//! Divides the work when a *crowd* of nodes fetches one NAR from few *complete* sources, which have all of it.
//!
//! Rendezvous hashing ranks the nodes for each section (run of chunks): rank 0 fetches it, and the next takes over if
//! it stalls. A section is *scarce* until a node of the crowd has it. Neighbours *share a line* (their uplink) if the
//! nearest complete source is *far*: a peer that is remote, wireless, overloaded or paused. Each then announces an
//! *intent* for the sections that it fetches, so that the others wait for those instead of fetching them too.

use std::time::Duration;

use crate::fetch::FetchScheduler;
use crate::fetch::sources::ChunkSource;
use crate::peer_stats::PeerTable;

impl FetchScheduler {
    /// Sets `rank_max`: this node requests from complete sources only sections in which it has at most that rank. The
    /// limit rises while no scarce section reaches the crowd, and `None` lifts it. Runs before every scheduling pass.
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
        let idle = now.saturating_sub(self.rendezvous.progressed_at);
        if self.scarce_sections(now).next().is_none() {
            return;
        }
        // A node finishes its own sections before it takes over those of others.
        let has_own_section = self
            .scarce_sections(now)
            .any(|section| self.rendezvous.ranks[section as usize] == 0);
        let rank_max = if has_own_section {
            0
        } else {
            idle.as_millis() / takeover_after.as_millis()
        };
        self.rendezvous.has_own_section = has_own_section;
        // A node that has received nothing for this long stops relying on its crowd.
        let is_left_out = now.saturating_sub(self.progressed_at) >= left_out_after;
        if !is_left_out {
            self.rendezvous.rank_max = Some(u16::try_from(rank_max).unwrap_or(u16::MAX));
        }
    }

    /// Returns two timeouts: until the next in rank takes over, and until a node stops waiting for the crowd.
    fn crowd_timeouts(&self, now: Duration, peers: &PeerTable) -> (Duration, Duration) {
        if self.rendezvous.shares_line {
            return (NO_INTENT_TAKEOVER_AFTER, NO_INTENT_LEFT_OUT_AFTER);
        }
        // Behind a slow link the others are as slow as this node, and have not failed.
        let takeover_after = TAKEOVER_AFTER.max(2 * self.section_time(now, peers));
        (takeover_after, LEFT_OUT_AFTER.max(2 * takeover_after))
    }

    /// The time that a section takes at the *goodput* (bytes a second) of the fastest complete source; zero if unknown.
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
    /// crowd competes for: complete ones and, on a shared line, far ones.
    pub(super) fn is_allowed_by_rank(&self, source: &ChunkSource, section: u32) -> bool {
        let is_shared = source.is_complete || (self.rendezvous.shares_line && source.tier.is_far());
        if !is_shared || self.intents.is_own(section) {
            return true;
        }
        self.rendezvous.rank_max.is_none_or(|max| {
            self.sources.is_scarce(section) && self.rendezvous.ranks[section as usize] <= max
        })
    }

    /// The missing sections that only complete sources have, and that no neighbour intends to fetch.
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
/// The same two timeouts on a shared line. There a node waits only for an intent, which a busy machine sends late.
const NO_INTENT_TAKEOVER_AFTER: Duration = Duration::from_millis(750);
const NO_INTENT_LEFT_OUT_AFTER: Duration = Duration::from_secs(10);
/// Keeps all waits for the crowd below the time after which a download fails.
const SECTION_TIME_MAX: Duration = Duration::from_secs(5);
