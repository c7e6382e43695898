//! Decides whether a Nix command waits for another member's build.
//!
//! A member that lets the command wait in vain is not waited for again. A member's false claims therefore cost a
//! command at most its time limit once, plus a few seconds per build.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::builds::claims::{Builder, Claims};
use crate::ids::{BuildId, CacheId, NodeId};
use crate::time::Millis;

/// What to do about a derivation that Nix is ready to build.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Advice {
    /// Build it locally, since no other member will deliver it.
    Build,
    /// Wait for this builder, and request advice again later.
    Wait(Builder),
    /// Fetch the outputs, for at most this long.
    Fetch(Builder, Duration),
}

/// Tracks which remote builds one Nix command is waiting for, and which members have let it down.
#[derive(Debug)]
pub struct Waiter {
    limit: Duration,
    waits: BTreeMap<BuildId, Wait>,
    /// Builds that are not waited for again, so that a failure shows on all machines at once.
    given_up: BTreeSet<BuildId>,
    /// Members whose claims are ignored.
    unreliable: BTreeSet<NodeId>,
    /// Members whose outputs did not arrive. Their finished builds are ignored too.
    undelivering: BTreeSet<NodeId>,
}

#[derive(Clone, Copy, Debug)]
struct Wait {
    since: Millis,
    builder: NodeId,
    builder_since: Millis,
}

impl Waiter {
    /// Creates a waiter. No wait for a build lasts longer than `limit`, even if its builder changes.
    pub fn new(limit: Duration) -> Waiter {
        Waiter {
            limit,
            waits: BTreeMap::new(),
            given_up: BTreeSet::new(),
            unreliable: BTreeSet::new(),
            undelivering: BTreeSet::new(),
        }
    }

    /// Decides what to do about `build`. `uses_cache` tells whether the command's Nix substitutes from a cache.
    pub fn advise(
        &mut self,
        claims: &Claims,
        build: BuildId,
        uses: impl Fn(CacheId) -> bool,
        now: Millis,
    ) -> Advice {
        let wait = self.waits.remove(&build);
        let since = wait.map_or(now, |wait| wait.since);
        let left = self.limit.saturating_sub(now.since(since));
        let delivers =
            |builder: &Builder| uses(builder.cache) && !self.undelivering.contains(&builder.node);
        if let Some(builder) = claims.result(build).filter(delivers) {
            // The fetch may have to queue, and the limit still counts from the first wait.
            self.waits.extend(wait.map(|wait| (build, wait)));
            return Advice::Fetch(builder, left.max(FETCH_TIME_MIN));
        }
        let is_awaited = |builder: &Builder| wait.is_some_and(|wait| wait.builder == builder.node);
        let rivals = claims.rivals(build, now);
        let rival = rivals
            .filter(|rival| uses(rival.cache) && !self.unreliable.contains(&rival.node))
            .min_by_key(|rival| !is_awaited(rival));
        let kept = if rival.as_ref().is_some_and(is_awaited) {
            wait
        } else {
            None
        };
        if let Some(wait) = wait
            && (left.is_zero() || (kept.is_none() && now.since(wait.builder_since) >= IN_VAIN))
        {
            self.given_up.insert(build);
            self.unreliable.insert(wait.builder);
        }
        if self.given_up.contains(&build) {
            return Advice::Build;
        }
        let Some(builder) = rival else {
            return Advice::Build;
        };
        let new = Wait {
            since,
            builder: builder.node,
            builder_since: now,
        };
        self.waits.insert(build, kept.unwrap_or(new));
        Advice::Wait(builder)
    }

    /// Records that the outputs of a [`BuildDecision::Fetch`] did not arrive.
    pub fn fetch_failed(&mut self, claims: &Claims, build: BuildId) {
        let builder = claims.result(build).map(|builder| builder.node);
        self.given_up.insert(build);
        self.unreliable.extend(builder);
        self.undelivering.extend(builder);
    }
}

/// A claim that ends sooner without a result is excused: it lost a tie, found no build slot, or was a quick build.
const IN_VAIN: Duration = Duration::from_secs(5);
/// The least time for a fetch, even if the result comes at the end of the wait.
const FETCH_TIME_MIN: Duration = Duration::from_secs(10);
