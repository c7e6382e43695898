//! The quarantines and references in a session's plans, which its commits need.

use std::collections::BTreeSet;

use attic_store::StorePathHash;

use crate::api::PushPlan;
use crate::local::removals::Quarantines;

#[derive(Default)]
pub(crate) struct Planned {
    /// The quarantines that the client was told of.
    pub(crate) quarantines: Quarantines,
    /// See [`PushPlan::references`].
    pub(crate) references: BTreeSet<StorePathHash>,
}

impl Planned {
    pub(crate) fn add(&mut self, plan: &PushPlan, quarantines: &Quarantines) {
        self.quarantines.extend(quarantines);
        let room = REFERENCES_MAX.saturating_sub(self.references.len());
        self.references.extend(plan.references.iter().take(room));
    }
}

/// Beyond that, the client counts as a pusher of its references.
const REFERENCES_MAX: usize = 1 << 17;
