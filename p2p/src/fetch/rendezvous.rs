//! This node's rank in the crowd, for each section. The first in rank fetches a scarce section for the others.

use std::time::Duration;

/// The result of rendezvous hashing, by which all nodes of the crowd compute the same ranks without any messages.
#[derive(Debug, Default)]
pub(super) struct RendezvousRanking {
    /// When a member of the crowd last got a scarce section, or a source was added or changed.
    pub(super) progressed_at: Duration,
    /// How often the set of sources had changed when `ranks` was computed. `u64::MAX` forces the first computation.
    pub(super) sources_version: u64,
    /// How many fetching nodes come before this one for each section.
    pub(super) ranks: Vec<u16>,
    /// Limits requests at complete sources to scarce sections of at most this rank. `None` if there
    /// is no crowd, no section is scarce, or this node has received nothing for too long.
    pub(super) rank_max: Option<u16>,
    /// Whether this node comes first for some scarce section, so that the crowd waits for it.
    pub(super) has_own_section: bool,
    /// Whether the crowd is on one local network, far from the complete sources. `rank_max` then covers far sources.
    pub(super) shares_line: bool,
}

impl RendezvousRanking {
    pub(super) fn new(now: Duration) -> Self {
        Self {
            progressed_at: now,
            sources_version: u64::MAX,
            ..Self::default()
        }
    }
}
