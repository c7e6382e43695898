//! `testnet sim` and `testnet collection`.

use std::path::PathBuf;

use clap::Parser;
use testnet_sim::collection::{self, EventCounts, FaultProfile};
use testnet_sim::{Mutant, RunOptions, RunScale, Scenario, report};

use super::output::print;

#[derive(Debug, Parser)]
pub(crate) struct SimArgs {
    /// Name of a file in testnet/sim/scenarios, path of another, or `all`
    #[arg(long)]
    scenario: String,
    /// Override the scenario's node count
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    nodes: Option<u16>,
    /// First random seed
    #[arg(long, default_value = "1")]
    seed: u64,
    /// Number of seeds
    #[arg(long, default_value = "1")]
    seeds: u64,
    /// Scenario size
    #[arg(long, value_enum, default_value = "full")]
    size: RunScale,
    /// Inject this bug into all nodes
    #[arg(long, value_enum)]
    mutant: Option<Mutant>,
    /// Seeds to run in parallel; defaults to the CPU count
    #[arg(long)]
    threads: Option<usize>,
    /// Output directory for JSON and HTML
    #[arg(long, value_name = "DIR", default_value = "sim-report")]
    out: PathBuf,
}

#[derive(Debug, Parser)]
pub(crate) struct CollectionArgs {
    /// Fault setting, or `all`
    #[arg(long, default_value = "all")]
    setting: String,
    /// First random seed
    #[arg(long, default_value = "1")]
    seed: u64,
    /// Number of seeds per setting
    #[arg(long, default_value = "1")]
    seeds: u64,
    /// Inject this bug into all keepers
    #[arg(long, value_enum)]
    mutant: Option<collection::Mutant>,
    /// Seeds to run in parallel; defaults to the CPU count
    #[arg(long)]
    threads: Option<usize>,
}

/// Returns whether all runs passed.
pub(crate) fn simulate(args: &SimArgs) -> Result<bool, String> {
    let scenarios = match args.scenario.as_str() {
        "all" => Scenario::all()?,
        name => vec![Scenario::load(name)?],
    };
    let options = RunOptions {
        seed: args.seed,
        scale: args.size,
        nodes: args.nodes.map(usize::from),
        mutant: args.mutant,
    };
    let threads = args.threads.unwrap_or_else(testnet_sim::thread_count);
    let mut good = true;
    for scenario in &scenarios {
        let outcomes = testnet_sim::run_seeds(scenario, &options, args.seeds, threads);
        print(report::table(scenario, &outcomes));
        eprint!("{}", report::failures(&outcomes));
        let written = report::write(&args.out, scenario, &outcomes);
        written.map_err(|error| format!("write {}: {error}", args.out.display()))?;
        good &= outcomes.iter().all(testnet_sim::RunOutcome::is_good);
    }
    Ok(good)
}

/// Returns whether all runs passed.
pub(crate) fn collect(args: &CollectionArgs) -> Result<bool, String> {
    let settings = match args.setting.as_str() {
        "all" => collection::SETTINGS.to_vec(),
        name => {
            let named = FaultProfile::named(name);
            let names = collection::SETTINGS.map(|setting| setting.name).join(", ");
            vec![named.ok_or_else(|| format!("there is no setting {name}, but {names}"))?]
        }
    };
    let threads = args.threads.unwrap_or_else(testnet_sim::thread_count);
    let mut good = true;
    for setting in &settings {
        let name = setting.name;
        let first = args.seed;
        let outcomes = collection::run_seeds(setting, first, args.seeds, args.mutant, threads);
        let mut bad = 0;
        for outcome in &outcomes {
            let seed = outcome.seed;
            bad += usize::from(!outcome.violations.is_empty());
            for violation in &outcome.violations {
                eprintln!("{violation}; repeat with collection --setting {name} --seed {seed}");
            }
        }
        let counts = EventCounts::sum(outcomes.iter().map(|outcome| outcome.counts));
        let all = outcomes.len();
        print(format!("{name}: {all} schedules, {bad} bad; {counts}"));
        good &= bad == 0;
    }
    Ok(good)
}
