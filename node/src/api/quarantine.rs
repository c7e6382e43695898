//! Describes a quarantine to code that must decide whether to publish the path, or something built from it.

use attic_p2p::quarantine::is_banned;
use attic_p2p::record::NarTag;
use attic_store::StorePathHash;

use crate::api::push::PushPlanReply;

/// A path's quarantine, as a node reports it.
#[derive(Clone, Copy, Debug)]
pub struct Quarantine {
    /// When the path was quarantined, in seconds since 1970. A build made after that time may be pushed again.
    pub(crate) at: Option<u64>,
    /// The status of the NAR that this machine has. `None` if the quarantine names no NAR.
    pub(crate) contents: Option<QuarantinedContents>,
}

/// See [`attic_p2p::quarantine`] for the kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QuarantinedContents {
    Banned,
    Suspect,
    /// It names only other NARs.
    Other,
}

impl Quarantine {
    /// Reads the quarantine of a path that is listed in [`PushPlanReply::quarantined`].
    pub fn of(reply: &PushPlanReply, hash: &StorePathHash) -> Self {
        let contents = |is_same: &bool| match is_same {
            false => QuarantinedContents::Other,
            true if reply.quarantined_by_pusher.contains(hash) => QuarantinedContents::Suspect,
            true => QuarantinedContents::Banned,
        };
        Self {
            at: reply.quarantined_at.get(hash).copied(),
            contents: reply.quarantined_contents.get(hash).map(contents),
        }
    }
}

impl QuarantinedContents {
    /// Looks for `nar` among the tags that a path's quarantines list, each with the time. `None` if there are none.
    pub(crate) fn find<T: Copy + PartialEq>(listed: &[(T, NarTag)], nar: NarTag) -> Option<Self> {
        if listed.is_empty() {
            None
        } else if is_banned(listed, nar) {
            Some(Self::Banned)
        } else if listed.iter().any(|(_, tag)| *tag == nar) {
            Some(Self::Suspect)
        } else {
            Some(Self::Other)
        }
    }
}
