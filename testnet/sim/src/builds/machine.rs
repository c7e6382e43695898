//! A machine in the build simulation: a Nix command, its build hook and its node.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use attic_p2p::builds::claims::{ClaimTable, OBJECTION_TIME};
use attic_p2p::builds::waiter::{BuildDecision, BuildWaiter};
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::time::UnixMillis;

use crate::builds::graph::DerivationGraph;
use crate::seed::TestRng;

/// A deliberate bug, which some seed must expose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// A proposal is confirmed at once.
    SkipsObjections,
    /// The waiter does not hear of a failed fetch.
    ForgetsFailedFetches,
    /// Each request gets a new waiter.
    ForgetsWaits,
}

/// The limit of each wait.
pub const WAIT_MAX: Duration = Duration::from_secs(30);
pub(super) const CACHE: CacheId = CacheId::from_bytes([1; 16]);

pub(super) struct BuildMachine {
    pub(super) id: NodeId,
    pub(super) claims: ClaimTable,
    pub(super) slots: usize,
    pub(super) builds: usize,
    pub(super) took: Option<Duration>,
    pub(super) longest_wait: Duration,
    pub(super) slow_proposals: usize,
    mutant: Option<Mutant>,
    waiter: BuildWaiter,
    start: UnixMillis,
    valid: BTreeSet<usize>,
    /// The running builds, each with its end time.
    running: BTreeMap<usize, UnixMillis>,
    fetching: BTreeMap<usize, (NodeId, UnixMillis)>,
    postponed_since: BTreeMap<usize, UnixMillis>,
    /// The derivations that Nix will ask about, one after the other.
    requests: VecDeque<usize>,
    next_poll: UnixMillis,
    /// The derivation whose request awaits objections, with its version and time.
    proposal: Option<(usize, u64, UnixMillis)>,
}

impl BuildMachine {
    /// Half of them start at the same moment.
    pub(super) fn new(random: &mut TestRng, mutant: Option<Mutant>) -> BuildMachine {
        let id = NodeId::from_bytes(random.bytes(32).try_into().expect("32 bytes"));
        let start = UnixMillis(if random.chance(0.5) {
            0
        } else {
            random.below(3000)
        });
        BuildMachine {
            claims: ClaimTable::new(id, UnixMillis(0)),
            slots: 1 + random.below(2) as usize,
            builds: 0,
            took: None,
            longest_wait: Duration::ZERO,
            slow_proposals: 0,
            waiter: BuildWaiter::new(WAIT_MAX),
            valid: BTreeSet::new(),
            running: BTreeMap::new(),
            fetching: BTreeMap::new(),
            postponed_since: BTreeMap::new(),
            requests: VecDeque::new(),
            next_poll: start,
            proposal: None,
            id,
            mutant,
            start,
        }
    }

    pub(super) fn has(&self, derivation: usize) -> bool {
        self.valid.contains(&derivation)
    }

    /// The node loses its memory, and Nix goes on.
    pub(super) fn restart(&mut self, now: UnixMillis) {
        self.claims = ClaimTable::new(self.id, now);
        self.waiter = BuildWaiter::new(WAIT_MAX);
    }

    /// The fetches that end now, each with its builder.
    pub(super) fn fetches_due(&self, now: UnixMillis) -> Vec<(usize, NodeId)> {
        let due = self.fetching.iter().filter(|(_, (_, end))| *end <= now);
        due.map(|(derivation, (builder, _))| (*derivation, *builder))
            .collect()
    }

    pub(super) fn end_fetch(
        &mut self,
        graph: &DerivationGraph,
        derivation: usize,
        has_arrived: bool,
    ) {
        self.fetching.remove(&derivation);
        if has_arrived {
            self.valid.insert(derivation);
        } else if self.mutant != Some(Mutant::ForgetsFailedFetches) {
            self.waiter.fetch_failed(&self.claims, graph.id(derivation));
        }
    }

    pub(super) fn step(&mut self, graph: &DerivationGraph, audience: &[NodeId], now: UnixMillis) {
        let ended: Vec<_> = self
            .running
            .iter()
            .filter(|(_, end)| **end <= now)
            .map(|(derivation, _)| *derivation)
            .collect();
        for derivation in ended {
            self.running.remove(&derivation);
            self.valid.insert(derivation);
            self.claims
                .finish(graph.id(derivation), graph.time(derivation), now);
            self.next_poll = now;
        }
        if let Some((derivation, version, at)) = self.proposal {
            let is_late = now.since(at) >= OBJECTION_TIME;
            let is_acknowledged = self.claims.is_acknowledged(version, audience, now);
            if !is_late && !is_acknowledged && self.mutant != Some(Mutant::SkipsObjections) {
                return;
            }
            self.slow_proposals += usize::from(is_late);
            self.proposal = None;
            self.decide(graph, derivation, now);
        }
        if self.requests.is_empty() && now >= self.next_poll {
            self.poll(graph, now);
        }
        while let Some(derivation) = self.requests.pop_front() {
            let has_slot = self.running.len() < self.slots;
            let matters = has_slot || self.postponed_since.contains_key(&derivation);
            if matters
                && !self.has(derivation)
                && !self.must_wait(graph, derivation, now)
                && has_slot
            {
                let version = self.claims.propose(graph.id(derivation), CACHE, now);
                self.proposal = Some((derivation, version, now));
                return;
            }
        }
    }

    fn poll(&mut self, graph: &DerivationGraph, now: UnixMillis) {
        self.next_poll = now.plus(POLL_INTERVAL);
        let is_ready = |derivation: &usize| {
            graph
                .inputs(*derivation)
                .iter()
                .all(|input| self.has(*input))
        };
        let open = (0..graph.len())
            .filter(|derivation| !self.has(*derivation) && !self.running.contains_key(derivation));
        self.requests = open.filter(is_ready).collect();
        if self.valid.len() == graph.len() {
            self.took.get_or_insert(now.since(self.start));
        }
    }

    fn decide(&mut self, graph: &DerivationGraph, derivation: usize, now: UnixMillis) {
        if self.must_wait(graph, derivation, now) {
            self.claims.release(graph.id(derivation));
        } else {
            self.claims
                .confirm(graph.id(derivation), Duration::ZERO, now);
            self.running
                .insert(derivation, now.plus(graph.time(derivation)));
            self.builds += 1;
        }
    }

    fn must_wait(&mut self, graph: &DerivationGraph, derivation: usize, now: UnixMillis) -> bool {
        if self.fetching.contains_key(&derivation) {
            return true;
        }
        if self.mutant == Some(Mutant::ForgetsWaits) {
            self.waiter = BuildWaiter::new(WAIT_MAX);
        }
        let since = self.postponed_since.remove(&derivation).unwrap_or(now);
        self.longest_wait = self.longest_wait.max(now.since(since));
        match self
            .waiter
            .advise(&self.claims, graph.id(derivation), |_| true, now)
        {
            BuildDecision::Build => return false,
            BuildDecision::Wait(_) => {}
            BuildDecision::Fetch(builder, _) => {
                self.fetching
                    .insert(derivation, (builder.node, now.plus(FETCH_TIME)));
            }
        }
        self.postponed_since.insert(derivation, since);
        true
    }
}

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const FETCH_TIME: Duration = Duration::from_millis(200);
