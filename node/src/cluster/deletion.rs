//! Decides whether this node may delete something because of its age. With outdated copies of the members' logs it
//! could miss a recent use, and with a clock that is ahead, everything would look too old.
//!
//! The jobs in `jobs/gc` call [`may_delete`] before they delete something for all members. Deleting only this node's
//! copy skips the check: a disconnected node must still be able to free its disk, and the copies that it has promised
//! are protected anyway ([`attic_p2p::copies::plan()`]).

use std::time::Duration;

use thiserror::Error;

use crate::cluster::context::ClusterContext;

/// The reason why this node must not delete anything by age at the moment.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub(crate) enum DeletionBlocked {
    #[error("no other node is connected")]
    Disconnected,
    #[error("this node has not compared its logs with another node yet")]
    LogsNotCompared,
    #[error("no other node is connected that could confirm this machine's clock")]
    ClockUnconfirmed,
    #[error("this machine's clock is more than an hour ahead of the others'")]
    ClockAhead,
}

/// `clock_lead` is how far this machine's clock is ahead of the other members' clocks, or `None` if no member has
/// replied. The only member of a cluster has no such comparison, so the caller must check its clock. This call blocks.
pub(crate) fn may_delete(
    context: &ClusterContext,
    clock_lead: Option<Duration>,
) -> Result<(), DeletionBlocked> {
    by_age(LogFreshness::from_context(context), clock_lead)
}

/// How up to date this node's logs are, compared with those of its peers.
#[derive(Clone, Copy, Debug)]
enum LogFreshness {
    OnlyMember,
    Disconnected,
    Behind,
    InSync,
}

impl LogFreshness {
    fn from_context(context: &ClusterContext) -> Self {
        if context.view.is_only_member() {
            Self::OnlyMember
        } else if context.network.peers().is_empty() {
            Self::Disconnected
        } else if context.view.is_in_sync_with_a_peer() {
            Self::InSync
        } else {
            Self::Behind
        }
    }
}

fn by_age(freshness: LogFreshness, clock_lead: Option<Duration>) -> Result<(), DeletionBlocked> {
    match (freshness, clock_lead) {
        (LogFreshness::Disconnected, _) => Err(DeletionBlocked::Disconnected),
        (LogFreshness::Behind, _) => Err(DeletionBlocked::LogsNotCompared),
        (LogFreshness::InSync, None) => Err(DeletionBlocked::ClockUnconfirmed),
        (_, Some(clock_lead)) if clock_lead > CLOCK_LEAD_MAX => Err(DeletionBlocked::ClockAhead),
        (LogFreshness::InSync | LogFreshness::OnlyMember, _) => Ok(()),
    }
}

const CLOCK_LEAD_MAX: Duration = Duration::from_hours(1);

#[cfg(test)]
mod tests {
    use super::*;

    /// The logs of ended CI jobs must not be dropped while no member has confirmed the clock.
    #[test]
    fn age_counts_only_with_current_logs_and_a_confirmed_clock() {
        let right = Some(Duration::ZERO);
        let wrong = Some(2 * CLOCK_LEAD_MAX);
        for (freshness, clock_lead, expected) in [
            (LogFreshness::InSync, right, Ok(())),
            (
                LogFreshness::InSync,
                None,
                Err(DeletionBlocked::ClockUnconfirmed),
            ),
            (
                LogFreshness::InSync,
                wrong,
                Err(DeletionBlocked::ClockAhead),
            ),
            (
                LogFreshness::Behind,
                right,
                Err(DeletionBlocked::LogsNotCompared),
            ),
            (
                LogFreshness::Disconnected,
                right,
                Err(DeletionBlocked::Disconnected),
            ),
            (LogFreshness::OnlyMember, None, Ok(())),
            (
                LogFreshness::OnlyMember,
                wrong,
                Err(DeletionBlocked::ClockAhead),
            ),
        ] {
            assert_eq!(
                by_age(freshness, clock_lead),
                expected,
                "{freshness:?}, {clock_lead:?}"
            );
        }
    }
}
