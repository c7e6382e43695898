//! Which nodes may run a program from before the logs of CI jobs were dropped.

use crate::membership::refusal::Refusal;
use crate::membership::{Role, VERSION};

/// Whether a node that cannot drop logs can still follow the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OlderPrograms {
    /// No log was dropped.
    #[default]
    Admitted,
    /// A keeper would take dropped logs from the bucket's journal, and serve their removed paths.
    NotAsKeepers,
    /// A removal names a dropped log, for which the node would wait for ever.
    Refused,
}

impl OlderPrograms {
    pub(super) fn check(self, role: Role) -> Result<(), Refusal> {
        match self {
            OlderPrograms::Admitted => Ok(()),
            OlderPrograms::NotAsKeepers if role != Role::Keeper => Ok(()),
            // Of the refusals that an older program can read, only this one asks for an update.
            OlderPrograms::NotAsKeepers | OlderPrograms::Refused => {
                Err(Refusal::VersionTooNew { known: VERSION })
            }
        }
    }
}
