//! Describes a quarantine to code that must decide whether to publish the path, or something built from it.

use attic_p2p::record::NarTag;
use attic_store::StorePathHash;

use crate::api::push::PushPlanReply;

/// A path's quarantine, as a node reports it. An older node reports fewer fields.
#[derive(Clone, Copy, Debug)]
pub struct Quarantine {
    /// When the path was quarantined, in seconds since 1970. A build made after that time may be pushed again.
    pub(crate) at: Option<u64>,
    /// Whether the quarantined NAR is the one that this machine has.
    pub(crate) is_of_these_contents: Option<bool>,
}

impl Quarantine {
    /// Reads the quarantine of a path that is listed in [`PushPlanReply::quarantined`].
    pub fn of(reply: &PushPlanReply, hash: &StorePathHash) -> Self {
        Self {
            at: reply.quarantined_at.get(hash).copied(),
            is_of_these_contents: reply.quarantined_contents.get(hash).copied(),
        }
    }
}

/// Whether `nar`, a shortened NAR hash, is among a path's quarantined `(time, NAR)` pairs. `None` if there are none.
pub(crate) fn has_quarantined_contents<T>(versions: &[(T, NarTag)], nar: NarTag) -> Option<bool> {
    if versions.is_empty() {
        return None;
    }
    Some(versions.iter().any(|(_, quarantined)| *quarantined == nar))
}
