//! Decides whether this node's logs and clock are reliable enough to delete something because of its age.
//!
//! The jobs in `jobs/gc` call [`may_delete`] before they delete something for all members. The deletion of this
//! node's own copies is decided by [`attic_p2p::copies::plan()`] instead. Eviction and local garbage collection skip
//! this check: promises protect their paths, and a disconnected node must still be able to free its disk.

use std::time::Duration;

use thiserror::Error;

use crate::cluster::network::context::ClusterContext;

/// The reason why this node must not delete anything by age at the moment.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub(crate) enum HeldBack {
    #[error("no other node is connected")]
    Alone,
    #[error("this node has not compared its logs with another node yet")]
    NotCompared,
    #[error("no other node is connected that could confirm this machine's clock")]
    NoClock,
    #[error("this machine's clock is more than an hour ahead of the others'")]
    ClockAhead,
}

/// `clock_lead` is how far this machine's clock is ahead of the other members' clocks, or `None` if no member has
/// replied. The only member of a cluster has no such comparison, so the caller must check its clock. This call blocks.
pub(crate) fn may_delete(
    context: &ClusterContext,
    ahead: Option<Duration>,
) -> Result<(), HeldBack> {
    by_age(Company::of(context), ahead)
}

/// How up to date this node's logs are, compared with those of its peers.
#[derive(Clone, Copy, Debug)]
enum Company {
    OnlyMember,
    Alone,
    Behind,
    Level,
}

impl Company {
    fn of(context: &ClusterContext) -> Company {
        if context.view.is_only_member() {
            Company::OnlyMember
        } else if context.network.peers().is_empty() {
            Company::Alone
        } else if context.view.has_all_of_a_peer() {
            Company::Level
        } else {
            Company::Behind
        }
    }
}

fn by_age(company: Company, ahead: Option<Duration>) -> Result<(), HeldBack> {
    match (company, ahead) {
        (Company::Alone, _) => Err(HeldBack::Alone),
        (Company::Behind, _) => Err(HeldBack::NotCompared),
        (Company::Level, None) => Err(HeldBack::NoClock),
        (_, Some(ahead)) if ahead > AHEAD_MAX => Err(HeldBack::ClockAhead),
        (Company::Level | Company::OnlyMember, _) => Ok(()),
    }
}

const AHEAD_MAX: Duration = Duration::from_secs(60 * 60);

#[cfg(test)]
mod tests {
    use super::*;

    /// The logs of ended CI jobs must not be dropped while no member has confirmed the clock.
    #[test]
    fn age_counts_only_with_current_logs_and_a_confirmed_clock() {
        let right = Some(Duration::ZERO);
        let wrong = Some(2 * AHEAD_MAX);
        for (sync, clock_lead, expected) in [
            (Company::Level, right, Ok(())),
            (Company::Level, None, Err(HeldBack::NoClock)),
            (Company::Level, wrong, Err(HeldBack::ClockAhead)),
            (Company::Behind, right, Err(HeldBack::NotCompared)),
            (Company::Alone, right, Err(HeldBack::Alone)),
            (Company::OnlyMember, None, Ok(())),
            (Company::OnlyMember, wrong, Err(HeldBack::ClockAhead)),
        ] {
            assert_eq!(
                by_age(sync, clock_lead),
                expected,
                "{sync:?}, {clock_lead:?}"
            );
        }
    }
}
