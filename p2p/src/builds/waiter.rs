//! Decides whether a Nix command waits for another member's build of a derivation, instead of building it too.
//!
//! A member that lets the command wait in vain is not waited for again. A member's false claims therefore cost a
//! command at most its time limit once, plus a few seconds per build.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::builds::claims::{ClaimTable, PeerBuildInfo};
use crate::ids::{BuildId, CacheId, NodeId};
use crate::time::UnixMillis;

/// What to do about a derivation that Nix is ready to build.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BuildDecision {
    /// Build it locally, since no other member will deliver it.
    Build,
    /// Wait for this builder, and call [`BuildWaiter::advise`] again later.
    Wait(PeerBuildInfo),
    /// Fetch the outputs, for at most this long.
    Fetch(PeerBuildInfo, Duration),
}

/// Tracks which remote builds one Nix command is waiting for, and which members have let it down.
#[derive(Debug, Default)]
pub struct BuildWaiter {
    limit: Duration,
    waits: BTreeMap<BuildId, ActiveWait>,
    /// Builds that are not waited for again. Otherwise a failing build would be tried by one member after another.
    given_up: BTreeSet<BuildId>,
    /// Members whose claims are ignored.
    unreliable: BTreeSet<NodeId>,
    /// Members whose outputs did not arrive. Their finished builds are ignored too.
    failed_to_deliver: BTreeSet<NodeId>,
}

#[derive(Clone, Copy, Debug)]
struct ActiveWait {
    since: UnixMillis,
    builder: NodeId,
    builder_since: UnixMillis,
}

impl BuildWaiter {
    /// Creates a waiter. No wait for a build lasts longer than `limit`, even if its builder changes.
    pub fn new(limit: Duration) -> Self {
        Self {
            limit,
            ..Self::default()
        }
    }

    /// Decides what to do about `build`. `uses_cache` tells whether the command's Nix substitutes from a cache.
    pub fn advise(
        &mut self,
        claims: &ClaimTable,
        build: BuildId,
        uses_cache: impl Fn(CacheId) -> bool,
        now: UnixMillis,
    ) -> BuildDecision {
        let wait = self.waits.remove(&build);
        let since = wait.map_or(now, |wait| wait.since);
        let time_left = self.limit.saturating_sub(now.since(since));
        let delivers = |builder: &PeerBuildInfo| {
            uses_cache(builder.cache) && !self.failed_to_deliver.contains(&builder.node)
        };
        if let Some(builder) = claims.result(build).filter(delivers) {
            // A member has finished. The wait is kept, since the fetch may queue and the limit counts from its start.
            self.waits.extend(wait.map(|wait| (build, wait)));
            return BuildDecision::Fetch(builder, time_left.max(FETCH_TIME_MIN));
        }
        let is_awaited =
            |builder: &PeerBuildInfo| wait.is_some_and(|wait| wait.builder == builder.node);
        // The member that is already awaited is preferred, so that the wait does not move between builders.
        let rivals = claims.rivals(build, now);
        let rival = rivals
            .filter(|rival| uses_cache(rival.cache) && !self.unreliable.contains(&rival.node))
            .min_by_key(|rival| !is_awaited(rival));
        let continued = if rival.as_ref().is_some_and(is_awaited) {
            wait
        } else {
            None
        };
        // Give up if the time is over, or if the awaited builder has dropped its claim after a long wait.
        if let Some(wait) = wait
            && (time_left.is_zero()
                || (continued.is_none() && now.since(wait.builder_since) >= FUTILE_WAIT_MIN))
        {
            self.given_up.insert(build);
            self.unreliable.insert(wait.builder);
        }
        if self.given_up.contains(&build) {
            return BuildDecision::Build;
        }
        let Some(builder) = rival else {
            return BuildDecision::Build;
        };
        let new = ActiveWait {
            since,
            builder: builder.node,
            builder_since: now,
        };
        self.waits.insert(build, continued.unwrap_or(new));
        BuildDecision::Wait(builder)
    }

    /// Records that the outputs of a [`BuildDecision::Fetch`] did not arrive.
    pub fn fetch_failed(&mut self, claims: &ClaimTable, build: BuildId) {
        let builder = claims.result(build).map(|builder| builder.node);
        self.given_up.insert(build);
        self.unreliable.extend(builder);
        self.failed_to_deliver.extend(builder);
    }
}

/// A wait in vain counts against a member only from this length on. A claim that ends sooner is excused: it lost a tie,
/// found no build slot, or was a quick build.
const FUTILE_WAIT_MIN: Duration = Duration::from_secs(5);
/// The least time for a fetch, even if the result comes at the end of the wait.
const FETCH_TIME_MIN: Duration = Duration::from_secs(10);
