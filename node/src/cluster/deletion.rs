//! Decides whether this node knows enough to delete something now.
//!
//! Call [`may_delete`] before a job deletes something for all members because of its age. This node's
//! own copy of a path follows [`attic_p2p::copies::plan()`]. Evictions and local collections do not
//! ask: promises protect their paths, and a node that is alone must still free its disk.

use std::time::Duration;

use thiserror::Error;

use crate::cluster::network::context::ClusterContext;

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

/// `ahead` is how far this machine's clock is ahead of the others, if any has answered. The only
/// member has to distrust its clock instead. Blocks.
pub(crate) fn may_delete(
    context: &ClusterContext,
    ahead: Option<Duration>,
) -> Result<(), HeldBack> {
    by_age(Company::of(context), ahead)
}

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

    /// The logs of ended jobs used to be dropped when no member had confirmed the clock.
    #[test]
    fn age_counts_only_with_current_logs_and_a_confirmed_clock() {
        let right = Some(Duration::ZERO);
        let wrong = Some(2 * AHEAD_MAX);
        for (company, ahead, expected) in [
            (Company::Level, right, Ok(())),
            (Company::Level, None, Err(HeldBack::NoClock)),
            (Company::Level, wrong, Err(HeldBack::ClockAhead)),
            (Company::Behind, right, Err(HeldBack::NotCompared)),
            (Company::Alone, right, Err(HeldBack::Alone)),
            (Company::OnlyMember, None, Ok(())),
            (Company::OnlyMember, wrong, Err(HeldBack::ClockAhead)),
        ] {
            assert_eq!(by_age(company, ahead), expected, "{company:?}, {ahead:?}");
        }
    }
}
