//! This node's rank for each section (run of chunks) in the *crowd* of nodes that fetch the same NAR.
//! The first in rank fetches a *scarce* section, which only complete sources have.

use std::time::Duration;

/// The result of rendezvous hashing over the sources that are still fetching.
#[derive(Debug)]
pub(super) struct Rendezvous {
    /// When a scarce section last came into circulation, or the crowd changed.
    pub(super) moved: Duration,
    /// Version of the sources the ranks are of.
    pub(super) version: u64,
    /// How many fetching nodes come before this one for each section.
    pub(super) ranks: Vec<u16>,
    /// Limits requests at complete sources to scarce sections of at most this rank. `None` if there
    /// is no crowd, or everything is in circulation.
    pub(super) rank_max: Option<u16>,
    /// Whether this node comes first for some scarce section, so that the crowd waits for it.
    pub(super) has_own: bool,
    /// Whether the crowd shares a line, so that the limit holds at all far sources.
    pub(super) shares_line: bool,
}

impl Rendezvous {
    pub(super) fn new(now: Duration) -> Rendezvous {
        Rendezvous {
            moved: now,
            version: u64::MAX,
            ranks: Vec::new(),
            rank_max: None,
            has_own: false,
            shares_line: false,
        }
    }
}
