//! The state that decides when `refresh.rs` scans the Nix store again to rebuild the inventory, and when it probes the
//! Nix daemon and runs `nix-store.pause-when`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use attic_store::StorePathHash;

use crate::caches::privacy::PrivacyVersion;
use crate::nix_store::catalog::CatalogVersion;
use crate::nix_store::rules::OfferRules;
use crate::nix_store::shared_builds::BadInputsVersion;

#[derive(Default)]
pub(super) struct ScanState {
    pub(super) seen: Option<UnchangedScanPeriod>,
    /// No scan starts before this time, so that scans take only a small share of a processor.
    pub(super) paused_until: Option<Instant>,
    pub(super) probed_at: Option<Instant>,
    pub(super) build_count: OfferedBuildTracker,
}

/// Counts the local builds that members can fetch, for the status. That is slow, so `pending` ones are done in steps.
#[derive(Default)]
pub(super) struct OfferedBuildTracker {
    /// The results hold only for this state of the private and banned paths, and of the push option `--packages-only`.
    pub(super) version: Option<(BadInputsVersion, bool)>,
    pub(super) is_offered: BTreeMap<StorePathHash, bool>,
    pub(super) pending: BTreeSet<StorePathHash>,
}

impl OfferedBuildTracker {
    /// Takes the builds of a new inventory. If one was deleted, all are evaluated again, since a build may be offered
    /// only because another one refers to it, or because its `src` is in the store.
    pub(super) fn set_builds(&mut self, builds: &BTreeSet<StorePathHash>) {
        if self.is_offered.keys().any(|build| !builds.contains(build)) {
            self.is_offered.clear();
        }
        self.pending = builds.clone();
        self.pending
            .retain(|build| !self.is_offered.contains_key(build));
    }
}

impl ScanState {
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
    pub(super) catalog: CatalogVersion,
    pub(super) rules: OfferRules,
    pub(super) privacy: PrivacyVersion,
}

/// The times of the first and the last scan that had the same inputs.
pub(super) struct UnchangedScanPeriod {
    pub(super) inputs: ScanInputs,
    pub(super) first_at: Instant,
    pub(super) last_at: Instant,
}

impl UnchangedScanPeriod {
    /// Whether to scan again for new signatures, which may change no input. Most paths are signed soon after they were
    /// added, so the interval is half the time for which the store has stayed the same.
    pub(super) fn is_stale(&self) -> bool {
        self.last_at.elapsed() >= ((self.last_at - self.first_at) / 2).min(POLL_INTERVAL_MAX)
    }
}

const PROBE_INTERVAL: Duration = Duration::from_secs(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(60);
