//! Remembers from the plans of a push session what its commits need: the known quarantines, and the fetched references.

use std::collections::BTreeSet;

use attic_store::StorePathHash;

use crate::api::PushPlan;
use crate::local::removals::QuarantineTimes;

/// The sum of all plans of one session. A large closure is sent as several plans.
#[derive(Default)]
pub(crate) struct PlanSummary {
    /// The quarantines that the client was told of.
    pub(crate) quarantines: QuarantineTimes,
    /// See [`PushPlan::references`].
    pub(crate) references: BTreeSet<StorePathHash>,
}

impl PlanSummary {
    pub(crate) fn add(&mut self, plan: &PushPlan, quarantines: &QuarantineTimes) {
        self.quarantines.extend(quarantines);
        let capacity = REFERENCES_MAX.saturating_sub(self.references.len());
        self.references
            .extend(plan.references.iter().take(capacity));
    }
}

/// Further references are not remembered, so the client counts as their pusher.
const REFERENCES_MAX: usize = 1 << 17;
