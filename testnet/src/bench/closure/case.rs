//! The cases of the closure benchmark: their goals, and the environment variables that select other cases.

use std::env;
use std::fmt::{Display, Formatter, Result as FmtResult};
use std::time::Duration;

use clap::ValueEnum;

use super::fetch::NixVersion;
use crate::sys::env_number;

/// One row of the results.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BenchmarkCase {
    pub(super) route: FetchRoute,
    /// Of the long line. Zero for the routes without one.
    pub(super) round_trip: Duration,
    pub(super) corpus: String,
    pub(super) nix: NixVersion,
}

/// Where the closure is when Nix asks the node beside it, the receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum FetchRoute {
    /// In the receiver's own cache.
    Warm,
    /// In the cache of a member in the LAN.
    Cache,
    /// In the Nix store of a member in the LAN.
    Store,
    /// Like `Cache`, on a link so slow that it is the limit, and not the processors.
    SlowCache,
    /// Like `Store`, on such a link.
    SlowStore,
    /// In the cache of a member behind the long line.
    Far,
    /// At an upstream behind the long line.
    Upstream,
    /// In the cache of a member that it reaches only through a relay.
    Relayed,
    /// In the cache of a member that it reaches only through nginx with TLS.
    Https,
}

/// At this rate the link limits a fetch of the small closure, even if two cores run Nix and both nodes.
pub(super) const SLOW_MBIT: u64 = 125;
/// The rate of the routes that a laptop at home takes.
pub(super) const HOME_MBIT: u64 = 50;

/// Route, round trip in milliseconds, corpus, Nix, and the goal as a multiple of the baseline.
const GOALS: [(FetchRoute, u64, &str, NixVersion, f64); 16] = [
    (FetchRoute::Cache, 0, "S", NixVersion::Newer, 1.1),
    (FetchRoute::Cache, 0, "S", NixVersion::System, 1.2),
    (FetchRoute::Cache, 0, "L1", NixVersion::Newer, 1.3),
    (FetchRoute::Store, 0, "S", NixVersion::Newer, 1.3),
    (FetchRoute::Store, 0, "S", NixVersion::System, 1.5),
    (FetchRoute::Store, 0, "L1", NixVersion::Newer, 1.3),
    (FetchRoute::SlowCache, 0, "S", NixVersion::Newer, 1.05),
    (FetchRoute::SlowStore, 0, "S", NixVersion::Newer, 1.05),
    (FetchRoute::Far, 30, "S", NixVersion::Newer, 1.0),
    (FetchRoute::Far, 30, "S", NixVersion::System, 0.5),
    (FetchRoute::Upstream, 30, "S", NixVersion::Newer, 1.0),
    (FetchRoute::Upstream, 30, "S", NixVersion::System, 0.5),
    (FetchRoute::Upstream, 100, "S", NixVersion::Newer, 0.8),
    (FetchRoute::Relayed, 30, "S", NixVersion::Newer, 1.2),
    (FetchRoute::Https, 30, "S", NixVersion::Newer, 1.1),
    (FetchRoute::Warm, 0, "L1", NixVersion::System, 1.05),
];

impl BenchmarkCase {
    /// The cases of the selected routes. Each other variable replaces its column of the table.
    pub(super) fn selected() -> Vec<BenchmarkCase> {
        let routes = FetchRoute::selected();
        let mut cases = Vec::new();
        for case in goals().map(|(case, _)| case.overridden()) {
            if routes.contains(&case.route) && !cases.contains(&case) {
                cases.push(case);
            }
        }
        cases
    }

    /// The highest wanted ratio to the baseline, if the table has this case.
    pub(super) fn goal(&self) -> Option<f64> {
        goals().find_map(|(case, goal)| (case == *self).then_some(goal))
    }

    fn overridden(mut self) -> BenchmarkCase {
        self.corpus = env::var("ATTIC_NODE_BENCH_CORPUS").unwrap_or(self.corpus);
        self.nix = NixVersion::selected().unwrap_or(self.nix);
        if !self.round_trip.is_zero() {
            let millis = self.round_trip.as_millis() as u64;
            self.round_trip = Duration::from_millis(env_number("ATTIC_NODE_BENCH_RTT_MS", millis));
        }
        self
    }
}

impl Display for BenchmarkCase {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        let far = self.round_trip.as_millis();
        write!(f, "{} with Nix {} from ", self.corpus, self.nix.version())?;
        match self.route {
            FetchRoute::Warm => write!(f, "the node's own cache"),
            FetchRoute::Cache => write!(f, "a member's cache, 1 Gbit/s"),
            FetchRoute::Store => write!(f, "a member's /nix/store, 1 Gbit/s"),
            FetchRoute::SlowCache => write!(f, "a member's cache, {SLOW_MBIT} Mbit/s"),
            FetchRoute::SlowStore => write!(f, "a member's /nix/store, {SLOW_MBIT} Mbit/s"),
            FetchRoute::Far => write!(f, "a member {far} ms away, 200 Mbit/s"),
            FetchRoute::Relayed => write!(f, "a relayed member {far} ms away, {HOME_MBIT} Mbit/s"),
            FetchRoute::Https => write!(f, "a member over https {far} ms away, {HOME_MBIT} Mbit/s"),
            FetchRoute::Upstream => write!(f, "an upstream {far} ms away, 200 Mbit/s"),
        }
    }
}

impl FetchRoute {
    /// What the route's time is compared with.
    pub(super) fn baseline(self) -> &'static str {
        if matches!(self, FetchRoute::Relayed | FetchRoute::Https) {
            "direct"
        } else {
            "nginx"
        }
    }

    pub(super) fn selected() -> Vec<FetchRoute> {
        let Ok(names) = env::var("ATTIC_NODE_BENCH_ROUTES") else {
            return vec![
                FetchRoute::Cache,
                FetchRoute::Store,
                FetchRoute::SlowCache,
                FetchRoute::SlowStore,
                FetchRoute::Far,
                FetchRoute::Upstream,
                FetchRoute::Relayed,
                FetchRoute::Https,
            ];
        };
        let hint = "the routes are warm, cache, store, slow-cache, slow-store, far, upstream, relayed and https";
        let parse = |name| FetchRoute::from_str(name, false).expect(hint);
        names.split(',').map(parse).collect()
    }
}

fn goals() -> impl Iterator<Item = (BenchmarkCase, f64)> {
    GOALS.into_iter().map(|(route, millis, corpus, nix, goal)| {
        let case = BenchmarkCase {
            route,
            round_trip: Duration::from_millis(millis),
            corpus: corpus.to_owned(),
            nix,
        };
        (case, goal)
    })
}
