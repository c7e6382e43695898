//! Describes one push to the code that publishes its paths.

use std::collections::{BTreeMap, BTreeSet};

use attic_store::StorePathHash;
use attic_store::pusher::Pusher;

/// The member that pushes, and what it knows of its builds.
#[derive(Clone, Debug)]
pub(crate) struct Push {
    /// Without a build time.
    pub(crate) by: Pusher,
    pub(crate) build_seconds: BTreeMap<StorePathHash, u32>,
    /// The paths that it has only fetched, and sends because others need them.
    pub(crate) references: BTreeSet<StorePathHash>,
}

impl Push {
    pub(crate) fn pusher_of(&self, hash: &StorePathHash) -> Pusher {
        Pusher {
            build_seconds: self.build_seconds.get(hash).copied(),
            ..self.by.clone()
        }
    }
}
