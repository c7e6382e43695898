//! Decides whether to admit nodes whose program is too old to drop the logs of ended CI jobs.

use crate::membership::refusal::AdmissionRefusal;
use crate::membership::{Role, VERSION};

/// Whether a node that cannot drop logs can still follow the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LegacyNodePolicy {
    /// Admit older nodes, since no log was dropped.
    #[default]
    Admitted,
    /// Admit them unless they are keepers, which would restore dropped logs from the bucket and serve removed paths.
    NotAsKeepers,
    /// Refuse them, because some log now refers to a record of a dropped log, for which they would wait for ever.
    Refused,
}

impl LegacyNodePolicy {
    pub(super) fn check(self, role: Role) -> Result<(), AdmissionRefusal> {
        match self {
            Self::Admitted => Ok(()),
            Self::NotAsKeepers if role != Role::Keeper => Ok(()),
            // Of the refusals that an older program can read, only this one asks for an update.
            Self::NotAsKeepers | Self::Refused => {
                Err(AdmissionRefusal::VersionTooNew { known: VERSION })
            }
        }
    }
}
