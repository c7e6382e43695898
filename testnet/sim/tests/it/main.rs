//! Simulated clusters: invariants under fifty seeds per scenario, mutants that the oracle must
//! catch, and download times.

mod admins;
mod builds;
mod collection;
mod copies;
mod exchange;
mod jobs;
mod lines;
mod mutants;
mod scenarios;

use std::path::Path;

use testnet_sim::{RunOptions, RunOutcome, RunScale, Scenario, report};

/// Seeds of each scenario.
const SEEDS: u64 = 50;

fn options(seed: u64) -> RunOptions {
    RunOptions {
        seed,
        scale: RunScale::Small,
        nodes: None,
        mutant: None,
    }
}

/// Runs a scenario at small scale under [`SEEDS`] seeds and prints the figures. Failures include
/// the commands to reproduce them.
#[track_caller]
fn run_and_check(name: &str) -> Vec<RunOutcome> {
    let scenario = Scenario::load(name).expect("the scenario can be read");
    assert_all_good(&scenario, SEEDS)
}

#[track_caller]
fn assert_all_good(scenario: &Scenario, seeds: u64) -> Vec<RunOutcome> {
    let outcomes = testnet_sim::run_seeds(scenario, &options(1), seeds, 1);
    println!("{}", report::table(scenario, &outcomes));
    let failures = report::failures(&outcomes);
    assert!(failures.is_empty(), "{failures}");
    outcomes
}

/// Loads a scenario with `from` replaced by `to`.
fn altered_scenario(name: &str, from: &str, to: &str) -> Scenario {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios");
    let text = std::fs::read_to_string(dir.join(format!("{name}.toml"))).expect("read a scenario");
    assert!(text.contains(from), "{name} has no {from:?}");
    Scenario::parse(name, &text.replace(from, to)).expect("the scenario can be read")
}

/// The largest value of a figure.
#[track_caller]
fn max_figure(outcomes: &[RunOutcome], figure: &str) -> f64 {
    let values = outcomes.iter().map(|outcome| outcome.figures.get(figure));
    let values = values.map(|value| value.copied().expect("it was measured"));
    values.fold(f64::NEG_INFINITY, f64::max)
}
