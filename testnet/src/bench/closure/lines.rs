//! Measures fetches over slow lines: time and bytes against nginx, and whether Nix gives up and builds instead.

use std::env;
use std::time::Duration;

use super::case::FetchRoute;
use super::fetch::NixVersion;
use crate::bench::{ResultRow, progress};
use crate::link::{LineConditions, TwoHostLink};
use crate::packages::{BuildablePackages, RealiseResult};
use crate::program;
use crate::sys::{env_number, in_parallel};

/// Mbit/s, round trip in milliseconds, and percent of packets lost.
const LINES: [(f64, u64, u64); 9] = [
    (0.5, 30, 0),
    (0.5, 300, 0),
    (5.0, 30, 0),
    (5.0, 300, 0),
    (5.0, 30, 2),
    (20.0, 40, 2),
    (20.0, 40, 5),
    (50.0, 30, 0),
    (50.0, 300, 0),
];

/// Rows for builds, time and bytes, for each line and route.
pub(in crate::bench) fn lines() -> Vec<ResultRow> {
    program::use_long_timeout();
    let (slow, fast): (Vec<LineConditions>, Vec<LineConditions>) = selected()
        .into_iter()
        .partition(|line| line.mbit <= PARALLEL_MBIT_MAX || line.loss_percent > 0);
    let mut rows = in_parallel(0..slow.len(), |number| measure(slow[number])).concat();
    rows.extend(fast.into_iter().flat_map(measure));
    rows
}

/// Each variable replaces its column of the table.
fn selected() -> Vec<LineConditions> {
    let mut lines = Vec::new();
    for (mbit, millis, loss_percent) in LINES {
        let line = LineConditions {
            mbit: env::var("ATTIC_NODE_BENCH_MBIT")
                .map_or(mbit, |text| text.parse().expect("a rate in Mbit/s")),
            round_trip: Duration::from_millis(env_number("ATTIC_NODE_BENCH_RTT_MS", millis)),
            loss_percent: env_number("ATTIC_NODE_BENCH_LOSS_PERCENT", loss_percent),
        };
        if !lines.contains(&line) {
            lines.push(line);
        }
    }
    lines
}

/// Each fetch gets a new link, so that none inherits packets or TCP's estimates.
fn measure(line: LineConditions) -> Vec<ResultRow> {
    let is_lossy = line.loss_percent > 0;
    let len_max = if is_lossy {
        LOSSY_CLOSURE_LEN_MAX
    } else {
        CLOSURE_LEN_MAX
    };
    let len = (line.bytes_per_second() * TRANSFER_SECONDS).min(len_max);
    let packages = BuildablePackages::build(
        len,
        NixVersion::selected()
            .unwrap_or(NixVersion::Newer)
            .nix_store(),
    );
    let link = || TwoHostLink::behind(line);
    progress(&format!("{line}, from nginx"));
    let nginx = packages.realise_from_nginx(&link());
    assert!(fetched_all(&nginx), "{line}: {}", nginx.outcome);
    // A loss slows only one of the many connections of HTTP/1.1.
    let http_1 = is_lossy.then(|| packages.realise_over_http_1(&link()));

    let mut rows = Vec::new();
    let mut add = |source: &str, ours: RealiseResult| {
        let what = format!("{line}, from {source}");
        rows.extend(compare(&what, &ours, &nginx));
        if let Some(http_1) = &http_1 {
            let time = ResultRow::new(
                format!("{what}: time against HTTP/1.1"),
                ours.time.as_secs_f64(),
                "s",
            );
            rows.push(time.against("nginx", http_1.time.as_secs_f64()));
        }
    };
    let routes = FetchRoute::selected();
    if routes.contains(&FetchRoute::Cache) {
        add("a cache", packages.realise_from_cache(&link()));
    }
    if routes.contains(&FetchRoute::Store) {
        add("a Nix store", packages.realise_from_nix_store(&link()));
    }
    rows
}

fn compare(what: &str, ours: &RealiseResult, nginx: &RealiseResult) -> Vec<ResultRow> {
    progress(&format!(
        "{what}: {:.1?}, nginx {:.1?}",
        ours.time, nginx.time
    ));
    let built = ResultRow::new(format!("{what}: built"), ours.built() as f64, "paths").at_most(0.0);
    let time = ResultRow::new(format!("{what}: time"), ours.time.as_secs_f64(), "s")
        .against("nginx", nginx.time.as_secs_f64());
    let bytes = ResultRow::new(format!("{what}: bytes"), ours.bytes as f64 / 1e6, "MB")
        .against("nginx", nginx.bytes as f64 / 1e6);
    if fetched_all(ours) {
        return vec![built, time.at_most(RATIO_MAX), bytes.at_most(RATIO_MAX)];
    }
    progress(&format!("the receiver's log:\n{}", ours.log));
    if !ours.outcome.status.success() {
        progress(&ours.outcome.to_string());
        return vec![ResultRow::new(format!("{what}: Nix failed"), 1.0, "").at_most(0.0)];
    }
    // These packages build faster than they download, so good ratios would mean nothing.
    vec![built, time, bytes]
}

fn fetched_all(realisation: &RealiseResult) -> bool {
    realisation.outcome.status.success() && realisation.built() == 0
}

/// A closure fills its line for this long, which is more than the deadlines between members.
const TRANSFER_SECONDS: u64 = 40;
/// Shortens the fast lines, which take turns.
const CLOSURE_LEN_MAX: u64 = 80_000_000;
/// One connection with cubic gets only a small part of a lossy line.
const LOSSY_CLOSURE_LEN_MAX: u64 = 8_000_000;
/// Faster lines would compete for the processors.
const PARALLEL_MBIT_MAX: f64 = 5.0;
/// The goal for time and bytes, as a multiple of nginx's.
const RATIO_MAX: f64 = 1.15;
