//! Remembers the latest replies to attic's client about missing paths. That client has no session, so only these show
//! which references an upload relies on.

use std::collections::VecDeque;

use attic_store::{PathInfo, StorePath, StorePathHash};
use parking_lot::Mutex;

use crate::caches::Cache;

/// The newest come first.
#[derive(Default)]
pub(crate) struct AtticPlans(Mutex<VecDeque<AtticPlan>>);

/// Both lists are sorted.
struct AtticPlan {
    cache_serial: u32,
    missing: Vec<StorePathHash>,
    skipped: Vec<StorePathHash>,
}

impl AtticPlans {
    pub(crate) fn record(
        &self,
        cache: &Cache,
        mut missing: Vec<StorePathHash>,
        mut skipped: Vec<StorePathHash>,
    ) {
        if missing.is_empty() {
            return;
        }
        missing.sort_unstable();
        skipped.sort_unstable();
        let mut plans = self.0.lock();
        plans.truncate(PLANS_MAX - 1);
        plans.push_front(AtticPlan {
            cache_serial: cache.serial,
            missing,
            skipped,
        });
    }

    /// The references of `info` that the latest reply which listed it as missing has reported as present.
    pub(crate) fn skipped_references(&self, cache: &Cache, info: &PathInfo) -> Vec<StorePath> {
        let has =
            |list: &[StorePathHash], path: &StorePath| list.binary_search(path.hash()).is_ok();
        let plans = self.0.lock();
        let mut of_cache = plans
            .iter()
            .filter(|plan| plan.cache_serial == cache.serial);
        let Some(plan) = of_cache.find(|plan| has(&plan.missing, &info.path)) else {
            return Vec::new();
        };
        let references = info.references.iter();
        references
            .filter(|path| has(&plan.skipped, path))
            .cloned()
            .collect()
    }
}

/// The uploads of older plans are not checked.
const PLANS_MAX: usize = 64;
