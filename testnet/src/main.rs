//! `testnet up`: a cluster to play with. `testnet sim`: a simulated one. `testnet collection`: simulated
//! keepers that collect a bucket. `testnet bench`: measures a release build against what it should reach.

use std::error::Error;
use std::fmt::Display;
use std::fs;
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand, ValueEnum};
use testnet::adversary::{self, AdversaryArgs};
use testnet::bench::{self, Subject, locators};
use testnet::cluster::Cluster;
use testnet_sim::collection::{self, Counts, Setting};
use testnet_sim::{Mutant, Options, Scale, Scenario, report};
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::spawn_blocking;

/// Tools around a real attic-node
#[derive(Debug, Parser)]
struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Start a cluster of real nodes, show where they are, and keep it until ^C
    ///
    /// As root, each node gets a network namespace, otherwise a loopback address. All data is
    /// deleted on exit.
    Up {
        /// Number of nodes
        #[arg(long, default_value = "4", value_parser = clap::value_parser!(u8).range(1..))]
        nodes: u8,
    },
    /// Run a scenario on a simulated cluster, in virtual time
    ///
    /// Prints a table of measurements. If a run violates an invariant, prints the command to
    /// reproduce it and exits with 1.
    Sim(SimArgs),
    /// Simulate bucket collection under faults, in virtual time
    ///
    /// Prints event counts. If a schedule loses a durable record or leaves garbage, prints the
    /// command to reproduce it and exits with 1.
    Collection(CollectionArgs),
    /// Measure, print a Markdown table, and write the figures as JSON
    ///
    /// Needs root, nginx, wrk, iperf3, Nix and corpus S and L1: `testnet/scripts/prepare.sh bench` gets
    /// them. `closure` also needs `testnet/scripts/newer-nix.sh`. Each ratio is between two
    /// measurements of the same run, taken in turns.
    Bench {
        /// Benchmarks to run
        #[arg(value_enum, required = true)]
        subjects: Vec<Subject>,
        /// Repetitions of each measurement; the median counts
        #[arg(long, default_value = "3", value_parser = clap::value_parser!(u32).range(1..))]
        repeat: u32,
        /// Output file for the results
        #[arg(long, value_name = "FILE", default_value = "bench.json")]
        json: PathBuf,
    },
    /// Join a cluster and misbehave, until killed
    #[command(hide = true)]
    Adversary(AdversaryArgs),
    /// A step of `bench locators`, in a process of its own
    #[command(hide = true)]
    Locators {
        /// Step to run
        #[arg(value_enum)]
        step: Step,
        /// Directory of the table
        dir: PathBuf,
    },
}

#[derive(Debug, Parser)]
struct SimArgs {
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
    size: Scale,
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
struct CollectionArgs {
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

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Step {
    Fill,
    Read,
}

fn main() -> ExitCode {
    match run(Args::parse().verb) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Returns whether all simulated runs passed, if there were any.
fn run(verb: Verb) -> Result<bool, Box<dyn Error>> {
    match verb {
        Verb::Up { nodes } => Runtime::new()?.block_on(up(nodes.into()))?,
        Verb::Sim(args) => return Ok(simulate(&args)?),
        Verb::Collection(args) => return Ok(collect(&args)?),
        Verb::Bench {
            subjects,
            repeat,
            json,
        } => {
            let rows = bench::run(&subjects, repeat);
            print(bench::table(&rows));
            let written = fs::write(&json, serde_json::to_string_pretty(&rows)? + "\n");
            written.map_err(|error| format!("write {}: {error}", json.display()))?;
        }
        Verb::Adversary(args) => Runtime::new()?.block_on(adversary::run(args))?,
        Verb::Locators { step, dir } => match step {
            Step::Fill => locators::fill(&dir),
            Step::Read => print(locators::read(&dir)),
        },
    }
    Ok(true)
}

/// Prints a line, ignoring a closed pipe.
fn print(line: impl Display) {
    let _ = writeln!(io::stdout().lock(), "{line}");
}

async fn up(nodes: usize) -> io::Result<()> {
    // Caught from the beginning: an interrupted start is cleaned up as well.
    let mut interrupted = signal(SignalKind::interrupt())?;
    let mut terminated = signal(SignalKind::terminate())?;
    let cluster = spawn_blocking(move || Cluster::joined(nodes)).await?;
    print(cluster.table());
    tokio::select! {
        _ = interrupted.recv() => Ok(()),
        _ = terminated.recv() => Ok(()),
    }
}

/// Returns whether all runs passed.
fn simulate(args: &SimArgs) -> Result<bool, String> {
    let scenarios = match args.scenario.as_str() {
        "all" => Scenario::all()?,
        name => vec![Scenario::load(name)?],
    };
    let options = Options {
        seed: args.seed,
        scale: args.size,
        nodes: args.nodes.map(usize::from),
        mutant: args.mutant,
    };
    let threads = args.threads.unwrap_or_else(testnet_sim::threads);
    let mut good = true;
    for scenario in &scenarios {
        let outcomes = testnet_sim::run_seeds(scenario, &options, args.seeds, threads);
        print(report::table(scenario, &outcomes));
        eprint!("{}", report::failures(&outcomes));
        let written = report::write(&args.out, scenario, &outcomes);
        written.map_err(|error| format!("write {}: {error}", args.out.display()))?;
        good &= outcomes.iter().all(testnet_sim::Outcome::is_good);
    }
    Ok(good)
}

/// Returns whether all runs passed.
fn collect(args: &CollectionArgs) -> Result<bool, String> {
    let settings = match args.setting.as_str() {
        "all" => collection::SETTINGS.to_vec(),
        name => {
            let named = Setting::named(name);
            let names = collection::SETTINGS.map(|setting| setting.name).join(", ");
            vec![named.ok_or_else(|| format!("there is no setting {name}, but {names}"))?]
        }
    };
    let threads = args.threads.unwrap_or_else(testnet_sim::threads);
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
        let counts = Counts::sum(outcomes.iter().map(|outcome| outcome.counts));
        let all = outcomes.len();
        print(format!("{name}: {all} schedules, {bad} bad; {counts}"));
        good &= bad == 0;
    }
    Ok(good)
}
