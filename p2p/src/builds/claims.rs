//! Tracks which member is building which derivation. A *claim* says that a member is building one.
//!
//! A member that builds sends a [`ClaimReport`] with all its claims to the readers of its cache, and each reader
//! replies with its own report. The next report thus repairs a lost one, and nothing is stored on disk.
//!
//! A claim starts as a proposal. It is confirmed once the others have replied without a claim of their own; of two
//! proposals, the lower node id wins. A proposer does not wait for the reply of a silent member, nor for that of an
//! idle member, which would send a proposal itself before it builds.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use attic_store::Backoff;
use serde::{Deserialize, Serialize};

use crate::ids::{BuildId, CacheId, NodeId};
use crate::time::Millis;

/// A message that lists all build claims of its sender.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Rises with every change, also across restarts, since reports can overtake each other.
    pub version: u64,
    /// The cache whose readers get the results; `None` while the sender is idle.
    pub cache: Option<CacheId>,
    /// The sender's claims. The receiver ignores all but the first [`CLAIMS_MAX`].
    pub claims: Vec<Claim>,
}

/// The claim to one build, in a [`ClaimReport`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The build.
    pub build: BuildId,
    /// The build's progress.
    pub stage: Stage,
    /// How long it has run, in milliseconds. Clocks are never compared.
    pub millis: u64,
}

/// How far a claimed build is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// The member has proposed to build, and is waiting for objections.
    Proposed,
    /// The build is running, or its outputs are being published.
    Running,
    /// The build's outputs can be fetched.
    Built,
}

/// Another member that is running a build, or has finished it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Builder {
    /// The member.
    pub node: NodeId,
    /// The cache that has the outputs, or will.
    pub cache: CacheId,
    /// How long the build has run, or took.
    pub time: Duration,
}

/// This node's claims, and the last report of each member.
#[derive(Debug)]
pub struct Claims {
    me: NodeId,
    version: u64,
    cache: Option<CacheId>,
    /// The last time at which this node had a claim.
    active_at: Millis,
    own: BTreeMap<BuildId, Own>,
    members: BTreeMap<NodeId, Member>,
    /// The finished builds of other members. They outlast their reports, as Nix may request one much later.
    results: BTreeMap<BuildId, Builder>,
    result_order: VecDeque<BuildId>,
}

#[derive(Debug)]
struct Own {
    stage: Stage,
    /// The build had run for `time` at this moment.
    at: Millis,
    time: Duration,
}

#[derive(Debug, Default)]
struct Member {
    version: u64,
    cache: Option<CacheId>,
    claims: BTreeMap<BuildId, Claim>,
    heard_at: Option<Millis>,
    /// The version of this node's newest report that the member has replied to.
    acknowledged: u64,
    sent_at: Millis,
    /// The version of the report that awaits its reply.
    in_flight: Option<u64>,
    /// The number of consecutive reports that got no reply.
    failures: u32,
}

impl Claims {
    /// Creates an empty table for the node `me`.
    pub fn new(me: NodeId, now: Millis) -> Claims {
        Claims {
            me,
            version: now.0,
            cache: None,
            active_at: now,
            own: BTreeMap::new(),
            members: BTreeMap::new(),
            results: BTreeMap::new(),
            result_order: VecDeque::new(),
        }
    }

    /// The cache for whose readers this node builds; `None` while it is idle.
    pub fn cache(&self) -> Option<CacheId> {
        self.cache
    }

    /// Proposes a build, and drops any claims for another cache. Returns the version for [`Self::is_acknowledged`].
    pub fn propose(&mut self, build: BuildId, cache: CacheId, now: Millis) -> u64 {
        if self.cache.replace(cache) != Some(cache) {
            self.own.clear();
        }
        self.active_at = now;
        self.set(build, Stage::Proposed, Duration::ZERO, now);
        self.version
    }

    /// Whether every member of `audience` that could object to a proposal has replied to it.
    /// The caller waits for this no longer than [`OBJECTION_TIME`].
    pub fn is_heard(&self, version: u64, audience: &[NodeId], now: Millis) -> bool {
        audience.iter().all(|node| {
            self.members.get(node).is_some_and(|member| {
                member.acknowledged >= version || member.is_silent(now) || member.is_idle(now)
            })
        })
    }

    /// Marks a proposed build as running. It has already run for `time`.
    pub fn confirm(&mut self, build: BuildId, time: Duration, now: Millis) {
        if self.own.contains_key(&build) {
            self.set(build, Stage::Running, time, now);
        }
    }

    /// Marks a build as finished after `time`. A build quicker than [`BUILD_TIME_MIN`] is released instead.
    pub fn finish(&mut self, build: BuildId, time: Duration, now: Millis) {
        if time < BUILD_TIME_MIN {
            self.release(build);
        } else if self.own.contains_key(&build) {
            self.set(build, Stage::Built, time, now);
        }
    }

    /// Ends a claim without a result.
    pub fn release(&mut self, build: BuildId) {
        self.version += u64::from(self.own.remove(&build).is_some());
    }

    fn set(&mut self, build: BuildId, stage: Stage, time: Duration, at: Millis) {
        self.own.insert(build, Own { stage, at, time });
        self.version += 1;
    }

    /// Returns the members of `audience` that must be sent the report now. Each needs a [`Self::record_reply`] later.
    /// Call this after each change, and every [`OBJECTION_TIME`] until the node is idle.
    pub fn due(&mut self, audience: &[NodeId], now: Millis) -> Vec<NodeId> {
        self.own
            .retain(|_, own| own.stage != Stage::Built || now.since(own.at) < LEASE);
        if !self.own.is_empty() {
            self.active_at = now;
        } else if now.since(self.active_at) >= LEASE {
            self.cache = None;
            return Vec::new();
        }
        let mut due = audience.to_vec();
        due.retain(|node| {
            let member = self.members.entry(*node).or_default();
            let pause = now.since(member.sent_at);
            let is_needed =
                member.acknowledged < self.version || (!self.own.is_empty() && pause >= RENEWAL);
            let is_due = is_needed && member.in_flight.is_none() && pause >= member.pause_min(now);
            if is_due {
                (member.sent_at, member.in_flight) = (now, Some(self.version));
            }
            is_due
        });
        due
    }

    /// The report for a reader of [`Self::cache`]. Other members get the default report.
    pub fn report(&self, now: Millis) -> Report {
        let claim = |(build, own): (&BuildId, &Own)| {
            let time = match own.stage {
                Stage::Built => own.time,
                Stage::Proposed | Stage::Running => own.time.saturating_add(now.since(own.at)),
            };
            Claim {
                build: *build,
                stage: own.stage,
                millis: time.as_millis() as u64,
            }
        };
        let mut claims: Vec<_> = self.own.iter().map(claim).collect();
        claims.sort_by_key(|claim| claim.stage == Stage::Built);
        claims.truncate(CLAIMS_MAX);
        Report {
            version: self.version,
            cache: self.cache,
            claims,
        }
    }

    /// Ends the request to a member, and passes its reply, if there is one, to [`Self::receive`].
    pub fn replied(&mut self, node: NodeId, reply: Option<Report>, now: Millis) {
        let member = self.members.entry(node).or_default();
        let version = member.in_flight.take().unwrap_or(0);
        match reply {
            Some(report) => {
                member.acknowledged = version;
                self.receive(node, report, now);
            }
            None => member.failures = member.failures.saturating_add(1),
        }
    }

    /// Stores a member's report. The caller has checked that the member may write the report's cache.
    pub fn receive(&mut self, node: NodeId, mut report: Report, now: Millis) {
        let member = self.members.entry(node).or_default();
        member.failures = 0;
        let is_default = report == Report::default();
        if report.version < member.version && !is_default && member.is_heard_within(LEASE, now) {
            return;
        }
        report.claims.truncate(CLAIMS_MAX);
        let (built, open): (Vec<_>, _) = report
            .claims
            .into_iter()
            .partition(|claim| claim.stage == Stage::Built);
        member.claims = open.into_iter().map(|claim| (claim.build, claim)).collect();
        member.version = report.version;
        member.cache = report.cache;
        member.heard_at = Some(now);
        let Some(cache) = report.cache else { return };
        for Claim { build, millis, .. } in built {
            let time = Duration::from_millis(millis);
            if self
                .results
                .insert(build, Builder { node, cache, time })
                .is_none()
            {
                self.result_order.push_back(build);
            }
        }
        let surplus = self.result_order.len().saturating_sub(RESULTS_MAX);
        for build in self.result_order.drain(..surplus) {
            self.results.remove(&build);
        }
    }

    /// The member that last said that it has finished this build.
    pub fn result(&self, build: BuildId) -> Option<Builder> {
        self.results.get(&build).copied()
    }

    /// The members whose claims to a build take precedence over this node's, in the order of their ids.
    pub fn rivals(&self, build: BuildId, now: Millis) -> impl Iterator<Item = Builder> {
        let has_proposed = self.own.contains_key(&build);
        self.members.iter().filter_map(move |(node, member)| {
            let claim = member.claims.get(&build)?;
            let loses_tie = has_proposed && claim.stage == Stage::Proposed && *node > self.me;
            if loses_tie {
                return None;
            }
            member.builder(*node, claim, now)
        })
    }

    /// The builds that other members run.
    pub fn under_way(&self, now: Millis) -> impl Iterator<Item = (BuildId, Builder)> {
        self.members.iter().flat_map(move |(node, member)| {
            let claims = member.claims.values();
            claims.filter_map(move |claim| Some((claim.build, member.builder(*node, claim, now)?)))
        })
    }
}

impl Member {
    /// Describes this member as the builder of `claim`. `None` once the claim has lapsed.
    fn builder(&self, node: NodeId, claim: &Claim, now: Millis) -> Option<Builder> {
        let age = Some(now.since(self.heard_at?)).filter(|age| *age < LEASE)?;
        Some(Builder {
            node,
            cache: self.cache?,
            time: Duration::from_millis(claim.millis) + age,
        })
    }

    fn is_heard_within(&self, time: Duration, now: Millis) -> bool {
        self.heard_at.is_some_and(|at| now.since(at) < time)
    }

    /// Two members never both consider each other idle, since a member stays active for a [`LEASE`] after proposing.
    fn is_idle(&self, now: Millis) -> bool {
        self.cache.is_none() && self.is_heard_within(2 * RENEWAL, now)
    }

    /// Whether the member does not reply in time: it is asleep, far away, or runs a version without claims.
    fn is_silent(&self, now: Millis) -> bool {
        self.failures > 0 || (self.in_flight.is_some() && now.since(self.sent_at) >= OBJECTION_TIME)
    }

    fn pause_min(&self, now: Millis) -> Duration {
        match self.failures {
            0 if !self.is_idle(now) => Duration::ZERO,
            failures => Backoff {
                first: PAUSE,
                max: PAUSE * 32,
            }
            .pause(failures),
        }
    }
}

/// How long a proposal waits for objections.
pub const OBJECTION_TIME: Duration = Duration::from_millis(100);
/// A claim lapses this long after its last report, by the receiver's clock.
pub const LEASE: Duration = Duration::from_secs(10);
/// A quicker build leaves no result: Nix needs up to a second to notice a fetched one.
pub const BUILD_TIME_MIN: Duration = Duration::from_millis(500);
/// The most claims in a report, which then stays below 16 KiB. Further builds go unclaimed.
pub const CLAIMS_MAX: usize = 512;
const RENEWAL: Duration = Duration::from_secs(2);
/// The pause between two reports to an idle member. It doubles with each report that gets no reply.
const PAUSE: Duration = Duration::from_millis(250);
/// The most finished builds that are remembered. The oldest is forgotten first.
const RESULTS_MAX: usize = 8192;
