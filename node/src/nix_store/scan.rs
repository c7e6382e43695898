//! When the Nix store was last read, and in which state.

use std::time::{Duration, Instant};

use crate::caches::privacy::PrivacyVersion;
use crate::nix_store::catalog::Version;
use crate::nix_store::rules::Rules;

#[derive(Default)]
pub(super) struct Scan {
    pub(super) seen: Option<Seen>,
    pub(super) paused_until: Option<Instant>,
    pub(super) probed_at: Option<Instant>,
}

/// The state of the store, the rules and the private paths that the inventory reflects.
pub(super) struct Seen {
    pub(super) state: (Version, Rules, PrivacyVersion),
    pub(super) first: Instant,
    pub(super) last: Instant,
}

impl Seen {
    /// Whether to look for new signatures. Most paths are signed soon after they were added, so
    /// the interval grows while the store stays the same.
    pub(super) fn is_stale(&self) -> bool {
        self.last.elapsed() >= ((self.last - self.first) / 2).min(POLL_INTERVAL_MAX)
    }
}

const POLL_INTERVAL_MAX: Duration = Duration::from_secs(60);
