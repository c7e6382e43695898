//! Tracks which member is building which derivation, so that others can wait for the result instead of building it too.
//!
//! A member that builds sends a [`ClaimReport`] with all its claims to the readers of its cache (the *audience*), and
//! each reader replies with its own report. The next report thus repairs a lost one, and nothing is stored on disk. A
//! claim lapses unless it is reported again within a *lease* of ten seconds. A node is *idle* after a lease without any
//! claim.
//!
//! A claim starts as a proposal. It is confirmed once the others have replied without a claim of their own; of two
//! proposals, the lower node id wins. A proposer does not wait for the reply of a silent member, nor for that of an
//! idle member, which would send a proposal itself before it builds.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use attic_store::Backoff;
use serde::{Deserialize, Serialize};

use crate::ids::{BuildId, CacheId, NodeId};
use crate::time::UnixMillis;

/// A message that lists all build claims of its sender.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimReport {
    /// Rises with every change, since reports can overtake each other. It starts from the clock, to survive restarts.
    pub version: u64,
    /// The cache whose readers get the results; `None` while the sender is idle.
    pub cache: Option<CacheId>,
    /// The sender's claims. The receiver ignores all but the first [`CLAIMS_MAX`].
    pub claims: Vec<BuildClaim>,
}

/// A member's statement that it is building a derivation, in a [`ClaimReport`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildClaim {
    pub build: BuildId,
    pub stage: ClaimStage,
    /// How long it has run, in milliseconds. Clocks are never compared.
    pub millis: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClaimStage {
    /// The member has proposed to build, and is waiting for objections.
    Proposed,
    /// The build is running, or its outputs are being published.
    Running,
    /// The build's outputs can be fetched.
    Built,
}

/// Another member that is running a build, or has finished it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerBuildInfo {
    pub node: NodeId,
    /// The cache that has the outputs, or will.
    pub cache: CacheId,
    /// How long the build has run, or took.
    pub time: Duration,
}

/// This node's claims, and the last report of each member.
#[derive(Debug)]
pub struct ClaimTable {
    me: NodeId,
    version: u64,
    cache: Option<CacheId>,
    /// The last time at which this node had a claim.
    active_at: UnixMillis,
    own: BTreeMap<BuildId, OwnClaim>,
    members: BTreeMap<NodeId, MemberClaims>,
    /// The finished builds of other members. They outlast their reports, as Nix may request one much later.
    results: BTreeMap<BuildId, PeerBuildInfo>,
    result_order: VecDeque<BuildId>,
}

#[derive(Debug)]
struct OwnClaim {
    stage: ClaimStage,
    /// The build had run for `time` at this moment.
    at: UnixMillis,
    time: Duration,
}

#[derive(Debug, Default)]
struct MemberClaims {
    version: u64,
    cache: Option<CacheId>,
    claims: BTreeMap<BuildId, BuildClaim>,
    last_report_at: Option<UnixMillis>,
    /// The version of the newest report of this node to which the member has replied.
    acknowledged: u64,
    sent_at: UnixMillis,
    /// The version of the report that awaits its reply.
    in_flight: Option<u64>,
    /// The number of consecutive reports that got no reply.
    failures: u32,
}

impl ClaimTable {
    pub fn new(me: NodeId, now: UnixMillis) -> Self {
        Self {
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
    pub fn propose(&mut self, build: BuildId, cache: CacheId, now: UnixMillis) -> u64 {
        if self.cache.replace(cache) != Some(cache) {
            self.own.clear();
        }
        self.active_at = now;
        self.set_claim(build, ClaimStage::Proposed, Duration::ZERO, now);
        self.version
    }

    /// Whether every member of `audience` that could object to a proposal has replied to it.
    /// The caller waits for this no longer than [`OBJECTION_TIME`].
    pub fn is_acknowledged(&self, version: u64, audience: &[NodeId], now: UnixMillis) -> bool {
        audience.iter().all(|node| {
            self.members.get(node).is_some_and(|member| {
                member.acknowledged >= version || member.is_silent(now) || member.is_idle(now)
            })
        })
    }

    /// Marks a proposed build as running. It has already run for `time`.
    pub fn confirm(&mut self, build: BuildId, time: Duration, now: UnixMillis) {
        if self.own.contains_key(&build) {
            self.set_claim(build, ClaimStage::Running, time, now);
        }
    }

    /// Marks a build as finished after `time`. A build quicker than [`BUILD_TIME_MIN`] is released instead.
    pub fn finish(&mut self, build: BuildId, time: Duration, now: UnixMillis) {
        if time < BUILD_TIME_MIN {
            self.release(build);
        } else if self.own.contains_key(&build) {
            self.set_claim(build, ClaimStage::Built, time, now);
        }
    }

    /// Ends a claim without a result.
    pub fn release(&mut self, build: BuildId) {
        self.version += u64::from(self.own.remove(&build).is_some());
    }

    fn set_claim(&mut self, build: BuildId, stage: ClaimStage, time: Duration, at: UnixMillis) {
        self.own.insert(build, OwnClaim { stage, at, time });
        self.version += 1;
    }

    /// Returns the members of `audience` that must be sent the report now. Each needs a [`Self::record_reply`] later.
    /// Call this after each change, and every [`OBJECTION_TIME`] until the node is idle.
    pub fn take_due_recipients(&mut self, audience: &[NodeId], now: UnixMillis) -> Vec<NodeId> {
        // A finished build is reported for one more lease.
        self.own
            .retain(|_, own| own.stage != ClaimStage::Built || now.since(own.at) < LEASE);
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
            let is_needed = member.acknowledged < self.version
                || (!self.own.is_empty() && pause >= RENEWAL_INTERVAL);
            let is_due = is_needed && member.in_flight.is_none() && pause >= member.pause_min(now);
            if is_due {
                (member.sent_at, member.in_flight) = (now, Some(self.version));
            }
            is_due
        });
        due
    }

    /// The report for a reader of [`Self::cache`]. Other members get the default report.
    pub fn report(&self, now: UnixMillis) -> ClaimReport {
        let claim = |(build, own): (&BuildId, &OwnClaim)| {
            let time = match own.stage {
                ClaimStage::Built => own.time,
                ClaimStage::Proposed | ClaimStage::Running => {
                    own.time.saturating_add(now.since(own.at))
                }
            };
            BuildClaim {
                build: *build,
                stage: own.stage,
                millis: time.as_millis() as u64,
            }
        };
        let mut claims: Vec<_> = self.own.iter().map(claim).collect();
        // If there are too many claims, the finished builds are cut off first.
        claims.sort_by_key(|claim| claim.stage == ClaimStage::Built);
        claims.truncate(CLAIMS_MAX);
        ClaimReport {
            version: self.version,
            cache: self.cache,
            claims,
        }
    }

    /// Ends the request to a member, and passes its reply, if there is one, to [`Self::receive`].
    pub fn record_reply(&mut self, node: NodeId, reply: Option<ClaimReport>, now: UnixMillis) {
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
    pub fn receive(&mut self, node: NodeId, mut report: ClaimReport, now: UnixMillis) {
        let member = self.members.entry(node).or_default();
        member.failures = 0;
        // An overtaken report is ignored. The default report has no version, and after a lease the member may have
        // restarted with an earlier clock.
        let is_overtaken = report.version < member.version && report != ClaimReport::default();
        if is_overtaken && member.has_reported_within(LEASE, now) {
            return;
        }
        report.claims.truncate(CLAIMS_MAX);
        let is_built = |claim: &BuildClaim| claim.stage == ClaimStage::Built;
        let (built, open): (Vec<_>, Vec<_>) = report.claims.into_iter().partition(is_built);
        member.claims = open.into_iter().map(|claim| (claim.build, claim)).collect();
        member.version = report.version;
        member.cache = report.cache;
        member.last_report_at = Some(now);
        let Some(cache) = report.cache else { return };
        for BuildClaim { build, millis, .. } in built {
            let time = Duration::from_millis(millis);
            let builder = PeerBuildInfo { node, cache, time };
            if self.results.insert(build, builder).is_none() {
                self.result_order.push_back(build);
            }
        }
        let surplus = self.result_order.len().saturating_sub(RESULTS_MAX);
        for build in self.result_order.drain(..surplus) {
            self.results.remove(&build);
        }
    }

    /// The member that last said that it has finished this build.
    pub fn result(&self, build: BuildId) -> Option<PeerBuildInfo> {
        self.results.get(&build).copied()
    }

    /// The members whose claims to a build take precedence over this node's, in the order of their ids.
    pub fn rivals(&self, build: BuildId, now: UnixMillis) -> impl Iterator<Item = PeerBuildInfo> {
        let has_proposed = self.own.contains_key(&build);
        self.members.iter().filter_map(move |(node, member)| {
            let claim = member.claims.get(&build)?;
            let loses_tie = has_proposed && claim.stage == ClaimStage::Proposed && *node > self.me;
            if loses_tie {
                return None;
            }
            member.builder(*node, claim, now)
        })
    }

    /// The builds that other members run.
    pub fn remote_builds(&self, now: UnixMillis) -> impl Iterator<Item = (BuildId, PeerBuildInfo)> {
        self.members.iter().flat_map(move |(node, member)| {
            let claims = member.claims.values();
            claims.filter_map(move |claim| Some((claim.build, member.builder(*node, claim, now)?)))
        })
    }
}

impl MemberClaims {
    /// Describes this member as the builder of `claim`. `None` once the claim has lapsed.
    fn builder(&self, node: NodeId, claim: &BuildClaim, now: UnixMillis) -> Option<PeerBuildInfo> {
        let age = Some(now.since(self.last_report_at?)).filter(|age| *age < LEASE)?;
        Some(PeerBuildInfo {
            node,
            cache: self.cache?,
            time: Duration::from_millis(claim.millis) + age,
        })
    }

    fn has_reported_within(&self, time: Duration, now: UnixMillis) -> bool {
        self.last_report_at.is_some_and(|at| now.since(at) < time)
    }

    /// Whether the member has lately reported that it builds nothing. Two proposers never both consider each other
    /// idle, since a member stays active for a [`LEASE`] after proposing.
    fn is_idle(&self, now: UnixMillis) -> bool {
        self.cache.is_none() && self.has_reported_within(2 * RENEWAL_INTERVAL, now)
    }

    /// Whether the member does not reply in time: it is asleep, far away, or runs a version without claims.
    fn is_silent(&self, now: UnixMillis) -> bool {
        self.failures > 0 || (self.in_flight.is_some() && now.since(self.sent_at) >= OBJECTION_TIME)
    }

    /// The least time between two reports to this member. Only an active member that replies gets them at once.
    fn pause_min(&self, now: UnixMillis) -> Duration {
        if self.failures == 0 && !self.is_idle(now) {
            return Duration::ZERO;
        }
        let (first, max) = (REPORT_PAUSE, REPORT_PAUSE * 32);
        Backoff { first, max }.pause(self.failures)
    }
}

/// How long a proposal waits for objections.
pub const OBJECTION_TIME: Duration = Duration::from_millis(100);
/// A claim lapses this long after its last report, by the receiver's clock.
pub const LEASE: Duration = Duration::from_secs(10);
/// A quicker build is not reported as finished, since Nix needs up to a second to notice fetched outputs.
pub const BUILD_TIME_MIN: Duration = Duration::from_millis(500);
/// The most claims in a report, which then stays below 16 KiB. Further builds go unclaimed.
pub const CLAIMS_MAX: usize = 512;
/// How often an unchanged report is sent again, so that its claims do not lapse.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// The pause between two reports to an idle member. It doubles with each report that gets no reply.
const REPORT_PAUSE: Duration = Duration::from_millis(250);
/// The most finished builds that are remembered. The oldest is forgotten first.
const RESULTS_MAX: usize = 8192;
