//! Benchmarks: a release build of the node against static nginx, or against a fixed bound.
//!
//! Machines differ, so results are ratios of interleaved measurements from the same run. These are
//! not tests: a missed target is printed, not asserted.

use std::env;
use std::fmt::{Display, Formatter, Result as FmtResult};
use std::process::Command;
use std::time::Instant;

use clap::ValueEnum;
use serde::Serialize;

use crate::program;

mod build_once;
mod closure;
mod cluster;
mod collection;
mod cpu;
mod dead;
mod disturbances;
mod everyday;
mod hooks;
mod huge;
pub mod locators;
mod memory;
mod plan;
mod push;
mod s3;
mod scale;
mod serve;
mod team;
mod versions;
mod wrk;

/// The available benchmarks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Benchmark {
    /// Everything
    All,
    /// A warm NAR in one stream, bytes per second
    Nar,
    /// Narinfo hits on 16 connections, requests per second
    Narinfo,
    /// Real Nix fetches a closure by each route, against nginx on the same link, or for relayed and https
    /// against direct TCP. Variables choose other cases: `ATTIC_NODE_BENCH_ROUTES` (some of
    /// warm,cache,store,slow-cache,slow-store,far,upstream,relayed,https; by default all but warm),
    /// `ATTIC_NODE_BENCH_CORPUS` (S, L1), `ATTIC_NODE_BENCH_NIX` (system, newer) and `ATTIC_NODE_BENCH_RTT_MS`
    Closure,
    /// A laptop at home fetches a closure (`ATTIC_NODE_BENCH_CORPUS`) that an external cache and a far
    /// colleague's Nix store have, against a laptop without a node; not among `all`
    Home,
    /// Real Nix has a closure and fetches its security update from a member 30 ms away, against nginx
    /// on the same link of 20 Mbit/s (`ATTIC_NODE_BENCH_MBIT`); not among `all`
    Update,
    /// Real Nix fetches a closure from a member over nine slow lines, once each, against nginx: five
    /// minutes; not among `all`. Variables choose other cases: `ATTIC_NODE_BENCH_MBIT`,
    /// `ATTIC_NODE_BENCH_RTT_MS`, `ATTIC_NODE_BENCH_LOSS_PERCENT`, `ATTIC_NODE_BENCH_ROUTES` (some of
    /// cache,store) and `ATTIC_NODE_BENCH_NIX`
    Lines,
    /// The share of 100 fetches (`ATTIC_NODE_BENCH_SEEDS`) that fail during random outages, against a
    /// laptop without a node: ten minutes; not among `all`
    Disturbances,
    /// Resident memory while Nix fetches 10,000 paths (`ATTIC_NODE_BENCH_PATHS`), then 10 GiB
    /// (`ATTIC_NODE_BENCH_GIB`), from a member: needs 14 GB of disk; not among `all`
    ClosureMemory,
    /// Push of L1, and push again: CPU time, stored size, requests
    Push,
    /// Ten laptops (`ATTIC_NODE_BENCH_LAPTOPS`) fetch S (`ATTIC_NODE_BENCH_CORPUS`) at once, on a switch
    /// and on Wi-Fi (`ATTIC_NODE_BENCH_MBIT`), against nginx: three minutes a round; not among `all`
    Crowd,
    /// 150 tiny builds (`ATTIC_NODE_BENCH_PATHS`) on a laptop with the README's recipe, against a machine
    /// without a node
    Hooks,
    /// Misses, a small build, a second copy, `doctor` and `gc` in a cluster, with 1,000 tiny paths
    /// (`ATTIC_NODE_BENCH_PATHS`); needs Garage (`testnet/scripts/garage.sh`); not among `all`
    Everyday,
    /// Three laptops with the README's recipe need one build at once, against three machines without a
    /// node: a minute a round; not among `all`
    Team,
    /// What `build-once on` adds to each of 200 trivial derivations (`ATTIC_NODE_BENCH_PATHS`), on machines
    /// with systemd; not among `all`
    BuildOnce,
    /// Resident memory while pushing and serving a NAR of 4 GiB to 16 clients
    Memory,
    /// A NAR of 100 GiB (`ATTIC_NODE_BENCH_GIB`) in, out and collected: needs 20 GiB of disk and half
    /// an hour; not among `all`
    Huge,
    /// 5 M chunks (`ATTIC_NODE_BENCH_CHUNKS` thousands) that nothing needs, collected in one run: five
    /// minutes; not among `all`
    Dead,
    /// Pushes and substitutions while 2 GiB of garbage among 2 GiB of paths is collected; not among `all`
    Collection,
    /// Everyday commands, announcing and copying with a million paths (`ATTIC_NODE_BENCH_PATHS`),
    /// against a tenth of them: needs 12 GB of disk and an hour; not among `all`
    Scale,
    /// Expiry and bucket GC planning for a million paths; not among `all`
    Plan,
    /// The chunk locator table at 10 M chunks
    Locators,
    /// Cluster transfers and replication, in network namespaces
    Mesh,
    /// Substituting from the Nix stores of members; not among `all`
    Sharing,
    /// L1 to a bucket and back; needs Garage (`testnet/scripts/garage.sh`); not among `all`
    S3,
    /// Serving and pushing against the program `ATTIC_NODE_BENCH_AGAINST`, by the mean of many turns;
    /// not among `all`
    Versions,
    /// Pushing and serving S, L1 and `files`, a path of 50,000 files (`ATTIC_NODE_BENCH_CORPUS`), beside nginx
    /// and the programs whose absolute paths are in `ATTIC_NODE_BENCH_ATTICD`, `ATTIC_NODE_BENCH_ATTIC` and
    /// `ATTIC_NODE_BENCH_HARMONIA`. Draws a chart of S, with `ATTIC_NODE_WRITE_DOCS=1` the README's; not among `all`
    Rivals,
}

/// One line of the results.
#[derive(Clone, Debug, Serialize)]
pub struct ResultRow {
    what: String,
    ours: Measurement,
    /// Further figures of the same measurement.
    details: Vec<NamedMeasurement>,
    against: Option<NamedMeasurement>,
    wanted: Option<TargetBound>,
}

#[derive(Clone, Copy, Debug, Serialize)]
struct Measurement {
    value: f64,
    unit: &'static str,
}

#[derive(Clone, Debug, Serialize)]
struct NamedMeasurement {
    name: String,
    figure: Measurement,
}

/// The target for a figure, or for its ratio if it has a baseline.
#[derive(Clone, Copy, Debug, Serialize)]
enum TargetBound {
    AtLeast(f64),
    AtMost(f64),
}

impl ResultRow {
    fn new(what: impl Into<String>, value: f64, unit: &'static str) -> ResultRow {
        ResultRow {
            what: what.into(),
            ours: Measurement { value, unit },
            details: Vec::new(),
            against: None,
            wanted: None,
        }
    }

    fn detail(mut self, name: &str, value: f64, unit: &'static str) -> ResultRow {
        let name = name.to_owned();
        let figure = Measurement { value, unit };
        self.details.push(NamedMeasurement { name, figure });
        self
    }

    /// With a baseline in the same unit.
    fn against(mut self, name: &str, value: f64) -> ResultRow {
        let name = name.to_owned();
        let figure = Measurement { value, ..self.ours };
        self.against = Some(NamedMeasurement { name, figure });
        self
    }

    fn at_least(mut self, bound: f64) -> ResultRow {
        self.wanted = Some(TargetBound::AtLeast(bound));
        self
    }

    fn at_most(mut self, bound: f64) -> ResultRow {
        self.wanted = Some(TargetBound::AtMost(bound));
        self
    }
}

/// Runs the benchmarks in turn, printing progress to stderr.
///
/// Panics when something that it needs is missing.
pub fn run(subjects: &[Benchmark], repeat: u32) -> Vec<ResultRow> {
    build_release();
    // In run order, each with whether `all` includes it.
    let benchmarks: [(Benchmark, bool, BenchmarkFn); 26] = [
        (Benchmark::Nar, true, serve::warm_nar),
        (Benchmark::Narinfo, true, serve::narinfo_hits),
        (Benchmark::Push, true, push::push),
        (Benchmark::Closure, true, closure::closure),
        (Benchmark::Hooks, true, hooks::hooks),
        (Benchmark::Memory, true, |_| memory::memory()),
        (Benchmark::Locators, true, |_| locators::locators()),
        (Benchmark::Mesh, true, cluster::cluster),
        (Benchmark::Everyday, false, everyday::everyday),
        (Benchmark::Crowd, false, closure::crowd::crowd),
        (Benchmark::Home, false, closure::home::home),
        (Benchmark::Update, false, closure::update::update),
        (Benchmark::Lines, false, |_| closure::lines::lines()),
        (Benchmark::Disturbances, false, |_| {
            disturbances::disturbances()
        }),
        (Benchmark::ClosureMemory, false, |_| {
            closure::memory::memory()
        }),
        (Benchmark::Huge, false, |_| huge::huge()),
        (Benchmark::Dead, false, |_| dead::dead()),
        (Benchmark::Collection, false, |_| collection::collection()),
        (Benchmark::Scale, false, |_| scale::scale()),
        (Benchmark::Plan, false, |_| plan::plan()),
        (Benchmark::S3, false, |_| s3::s3()),
        (Benchmark::Sharing, false, cluster::sharing::sharing),
        (Benchmark::BuildOnce, false, build_once::build_once),
        (Benchmark::Team, false, team::team),
        (Benchmark::Versions, false, versions::versions),
        (Benchmark::Rivals, false, closure::rivals::rivals),
    ];
    let mut rows = Vec::new();
    for (subject, in_all, measure) in benchmarks {
        if subjects.contains(&subject) || (in_all && subjects.contains(&Benchmark::All)) {
            let measured = measure(repeat);
            for row in &measured {
                progress(&row.to_string());
            }
            rows.extend(measured);
        }
    }
    rows
}

/// A benchmark, given the number of repetitions.
type BenchmarkFn = fn(u32) -> Vec<ResultRow>;

/// The rows as a Markdown table.
pub fn table(rows: &[ResultRow]) -> String {
    let mut text = String::from("| what | attic-node | against | ratio | wanted | |\n");
    text += "|---|---|---|---|---|---|\n";
    for row in rows {
        text += &format!("{row}\n");
    }
    text
}

impl Display for ResultRow {
    /// A line of a Markdown table.
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        let ResultRow { what, ours, .. } = self;
        write!(f, "| {what} | {ours}")?;
        for NamedMeasurement { name, figure } in &self.details {
            write!(f, "; {name} {figure}")?;
        }
        write!(f, " | ")?;
        let mut value = ours.value;
        if let Some(NamedMeasurement { name, figure }) = &self.against {
            value /= figure.value;
            write!(f, "{figure} {name} | {value:.2} | ")?;
        } else {
            write!(f, "– | – | ")?;
        }
        let result_text = |met| if met { "met" } else { "**missed**" };
        match self.wanted {
            Some(TargetBound::AtLeast(bound)) => {
                write!(f, "≥ {bound} | {} |", result_text(value >= bound))
            }
            Some(TargetBound::AtMost(bound)) => {
                write!(f, "≤ {bound} | {} |", result_text(value <= bound))
            }
            None => write!(f, "– |  |"),
        }
    }
}

impl Display for Measurement {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        let Measurement { value, unit } = self;
        let digits = match value.abs() {
            100.0.. => 0,
            10.0.. => 1,
            _ => 2,
        };
        f.write_str(format!("{value:.digits$} {unit}").trim_end())
    }
}

/// The seconds that `work` takes.
fn timed<T>(work: impl FnOnce() -> T) -> f64 {
    let started = Instant::now();
    work();
    started.elapsed().as_secs_f64()
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// Prints progress, since a run takes many minutes.
fn progress(what: &str) {
    eprintln!("bench: {what}");
}

/// Equals the maximum for small samples.
fn percentile_99(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[(values.len() * 99).div_ceil(100) - 1]
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// The median of each figure over several rounds.
fn medians<const N: usize>(rounds: &[[f64; N]]) -> [f64; N] {
    std::array::from_fn(|figure| median(rounds.iter().map(|round| round[figure]).collect()))
}

/// Builds the node when run through cargo; otherwise the binary next to this executable is
/// measured. `ATTIC_NODE_BIN` names another one, to compare versions.
fn build_release() {
    if env::var_os("ATTIC_NODE_BIN").is_some() {
        return;
    }
    if cfg!(debug_assertions) {
        panic!("measure a release build: cargo run --release -p testnet");
    }
    if let Some(cargo) = env::var_os("CARGO") {
        let mut build = Command::new(cargo);
        // `cargo run` sets these for this package. Cargo would rebuild `ring`, which watches them.
        for (name, _) in env::vars_os() {
            let has_prefix = |prefix| name.to_string_lossy().starts_with(prefix);
            if has_prefix("CARGO_PKG_") || has_prefix("CARGO_MANIFEST_") {
                build.env_remove(&name);
            }
        }
        program::run(build.args(["build", "--release", "--package", "attic-node"])).succeeds();
    }
}
