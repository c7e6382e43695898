//! Remembers from the plans of a push session what is needed to publish their paths later.

use std::collections::BTreeSet;

use attic_store::StorePathHash;

use crate::api::PlanRequest;
use crate::caches::removals::QuarantineTimes;

/// The sum of all plans of one session. A large closure is sent as several plans.
#[derive(Default)]
pub(crate) struct PublishingHints {
    /// The quarantines that the client was told of, and that its push may therefore lift.
    pub(crate) quarantines: QuarantineTimes,
    /// The paths that the client has not built, and sends only as dependencies. It is not recorded as their pusher.
    pub(crate) references: BTreeSet<StorePathHash>,
    /// The paths that the client does not send, because it was told that the cache has them.
    pub(crate) skipped: BTreeSet<StorePathHash>,
}

impl PublishingHints {
    pub(crate) fn add(&mut self, plan: &PlanRequest, quarantines: &QuarantineTimes) {
        self.quarantines.extend(quarantines);
        let capacity = REFERENCES_MAX.saturating_sub(self.references.len());
        self.references
            .extend(plan.references.iter().take(capacity));
    }

    pub(crate) fn add_skipped(&mut self, paths: impl Iterator<Item = StorePathHash>) {
        let capacity = REFERENCES_MAX.saturating_sub(self.skipped.len());
        self.skipped.extend(paths.take(capacity));
    }
}

/// Further references are not remembered, so the client counts as their pusher, and their removal goes unnoticed.
const REFERENCES_MAX: usize = 1 << 17;
