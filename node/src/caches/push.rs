//! Says who is pushing a batch of paths, so that publishing can record the pusher and the build time of each path.

use std::collections::{BTreeMap, BTreeSet};

use attic_store::StorePathHash;
use attic_store::pusher::PathPushRecord;

/// The member that pushes, and what it knows about each path of the push.
#[derive(Clone, Debug)]
pub(crate) struct PushAttribution {
    /// The pusher. Its build time is unset, because that differs for each path.
    pub(crate) by: PathPushRecord,
    pub(crate) build_seconds: BTreeMap<StorePathHash, u32>,
    /// The paths that the pusher has only fetched, and sends because other paths need them. It does not vouch for them.
    pub(crate) references: BTreeSet<StorePathHash>,
}

impl PushAttribution {
    pub(crate) fn pusher_of(&self, hash: &StorePathHash) -> PathPushRecord {
        PathPushRecord {
            build_seconds: self.build_seconds.get(hash).copied(),
            ..self.by.clone()
        }
    }
}
