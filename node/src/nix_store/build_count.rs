//! Counts the local builds that other members can really fetch, for the node's status. Blocks on the disk.
//!
//! The inventory has all local builds. Whether the push policy lets one leave the machine is checked only when a member
//! requests it. Checking all takes seconds, so the count keeps its results, and does a short step after each refresh of
//! the inventory.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::caches::CacheRegistry;
use crate::nix_store::LocalNixStore;
use crate::nix_store::scan::OfferedBuildTracker;
use crate::nix_store::shared_builds::BadInputsVersion;

impl LocalNixStore {
    /// Evaluates builds for at most [`STEP_MAX`] and updates the count. Builds that are still pending do not count.
    pub(super) fn count_offered_builds(
        &self,
        count: &mut OfferedBuildTracker,
        caches: &CacheRegistry,
    ) {
        if let Some(cache) = self.builds_cache(caches)
            && let Some(id) = cache.settings.shared_as
        {
            let inputs = BadInputsVersion::new(&self.privacy.now(), id);
            let version = Some((inputs, self.builds.is_packages_only()));
            // The results are void if a path may have become private or quarantined, or if `--packages-only` has
            // changed.
            if count.version != version {
                count.version = version;
                let evaluated = std::mem::take(&mut count.is_offered);
                count.pending.extend(evaluated.into_keys());
            }
            let started = Instant::now();
            while started.elapsed() < STEP_MAX
                && let Some(build) = count.pending.pop_first()
            {
                let info = self.offered(caches, &cache, &build);
                count.is_offered.insert(build, info.is_some());
                // A build that was withheld is offered once an offered one refers to it, so it is evaluated again.
                for reference in info.iter().flat_map(|info| &info.references) {
                    if count.is_offered.get(reference.hash()) == Some(&false) {
                        count.pending.insert(*reference.hash());
                    }
                }
            }
        }
        let offered = count.is_offered.values().filter(|offered| **offered);
        self.offered_builds
            .store(offered.count() as u64, Ordering::Relaxed);
    }
}

/// One step is this short because it delays the next inventory, for which a new build waits.
const STEP_MAX: Duration = Duration::from_millis(100);
