//! When the Nix store was last read, and in which state.

use std::time::{Duration, Instant};

use crate::caches::privacy::PrivacyVersion;
use crate::nix_store::build_count::BuildCount;
use crate::nix_store::catalog::Version;
use crate::nix_store::rules::Rules;

#[derive(Default)]
pub(super) struct Scan {
    pub(super) seen: Option<Seen>,
    pub(super) paused_until: Option<Instant>,
    pub(super) probed_at: Option<Instant>,
    pub(super) build_count: BuildCount,
}

impl Scan {
    pub(super) fn is_probe_due(&self) -> bool {
        self.probed_at
            .is_none_or(|at| at.elapsed() >= PROBE_INTERVAL)
    }

    pub(super) fn is_paused(&self) -> bool {
        self.paused_until.is_some_and(|end| Instant::now() < end)
    }
}

/// The state of the store, the rules and the private paths that the inventory reflects.
#[derive(PartialEq)]
pub(super) struct ScanInputs {
    pub(super) catalog: Version,
    pub(super) rules: Rules,
    pub(super) privacy: PrivacyVersion,
}

/// The first and the last scan with the same inputs.
pub(super) struct Seen {
    pub(super) inputs: ScanInputs,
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

const PROBE_INTERVAL: Duration = Duration::from_secs(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(60);
