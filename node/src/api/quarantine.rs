//! A path's quarantine, for whoever is about to publish the path or a build from it.

use attic_p2p::record::NarTag;
use attic_store::StorePathHash;

use crate::api::push::PushSession;

/// A path's quarantine, as a node reports it. An older node reports fewer fields.
#[derive(Clone, Copy, Debug)]
pub struct Quarantine {
    pub(crate) at: Option<u64>,
    /// Whether it is about the contents that this machine has.
    pub(crate) is_of_these_contents: Option<bool>,
}

impl Quarantine {
    /// For a path among [`PushSession::quarantined`].
    pub fn of(reply: &PushSession, hash: &StorePathHash) -> Quarantine {
        Quarantine {
            at: reply.quarantined_at.get(hash).copied(),
            is_of_these_contents: reply.quarantined_contents.get(hash).copied(),
        }
    }
}

/// Whether `nar` is among the quarantined builds of a path, each with its time. `None` if none is known.
pub(crate) fn has_quarantined_contents<T>(builds: &[(T, NarTag)], nar: NarTag) -> Option<bool> {
    if builds.is_empty() {
        return None;
    }
    Some(builds.iter().any(|(_, quarantined)| *quarantined == nar))
}
