//! The result of a lookup that has not found its path or NAR.

use attic_p2p::link::Reachability;

use crate::api::diagnosis::MissReason;

/// Of the misses of several sources, the greatest counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Miss {
    /// Waiting would not help.
    Absent(MissReason),
    /// Like `NotYet`, but a public cache has signed the path, so Nix can get it there sooner.
    Public(MissReason),
    /// The lookup may succeed soon, so Nix should wait instead of building the path.
    NotYet(MissReason),
}

impl Miss {
    pub(crate) const UNKNOWN: Miss = Miss::Absent(MissReason::Unknown);

    /// Describes a miss at a source that is known to have the path. `Reachable` means that it has just returned.
    pub(crate) fn outage(
        reason: MissReason,
        source: Reachability,
        is_publicly_signed: impl FnOnce() -> bool,
    ) -> Miss {
        if source == Reachability::GivenUp {
            Miss::Absent(reason)
        } else if is_publicly_signed() {
            Miss::Public(reason)
        } else {
            Miss::NotYet(reason)
        }
    }

    pub(crate) fn reason(self) -> MissReason {
        let (Miss::Absent(reason) | Miss::Public(reason) | Miss::NotYet(reason)) = self;
        reason
    }
}

impl From<MissReason> for Miss {
    fn from(reason: MissReason) -> Miss {
        match reason {
            MissReason::Busy => Miss::NotYet(reason),
            reason => Miss::Absent(reason),
        }
    }
}
