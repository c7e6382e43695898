//! The `testnet` program. `up` starts a cluster for experiments, `sim` simulates a cluster, `collection` simulates
//! garbage collection of a bucket, and `bench` measures a release build against its targets.

use std::error::Error;
use std::io;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use testnet::adversary::{self, AdversaryArgs};
use testnet::cluster::ProcessCluster;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::spawn_blocking;

use self::output::print;

#[cfg(feature = "bench")]
mod bench;
mod output;
#[cfg(feature = "sim")]
mod sim;

/// Tools around a real attic-node
#[derive(Debug, Parser)]
struct TestnetArgs {
    #[command(subcommand)]
    verb: TestnetCommand,
}

#[derive(Debug, Subcommand)]
enum TestnetCommand {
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
    #[cfg(feature = "sim")]
    Sim(sim::SimArgs),
    /// Simulate bucket collection under faults, in virtual time
    ///
    /// Prints event counts. If a schedule loses a durable record or leaves garbage, prints the
    /// command to reproduce it and exits with 1.
    #[cfg(feature = "sim")]
    Collection(sim::CollectionArgs),
    /// Measure, print a Markdown table, and write the figures as JSON
    ///
    /// Needs root, nginx, wrk, iperf3, Nix and corpus S and L1: `testnet/scripts/prepare.sh bench` gets
    /// them. `closure` and `lines` also need `testnet/scripts/newer-nix.sh`. Each ratio is between two
    /// measurements of the same run, taken in turns.
    #[cfg(feature = "bench")]
    Bench(bench::BenchArgs),
    /// Join a cluster and misbehave, until killed
    #[command(hide = true)]
    Adversary(AdversaryArgs),
    /// A step of `bench locators`, in a process of its own
    #[command(hide = true)]
    #[cfg(feature = "bench")]
    Locators(bench::LocatorsArgs),
}

fn main() -> ExitCode {
    match run(TestnetArgs::parse().verb) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Returns whether all simulated runs passed, if there were any.
fn run(subcommand: TestnetCommand) -> Result<bool, Box<dyn Error>> {
    match subcommand {
        TestnetCommand::Up { nodes } => Runtime::new()?.block_on(up(nodes.into()))?,
        #[cfg(feature = "sim")]
        TestnetCommand::Sim(args) => return Ok(sim::simulate(&args)?),
        #[cfg(feature = "sim")]
        TestnetCommand::Collection(args) => return Ok(sim::collect(&args)?),
        #[cfg(feature = "bench")]
        TestnetCommand::Bench(args) => bench::measure(&args)?,
        TestnetCommand::Adversary(args) => Runtime::new()?.block_on(adversary::run(args))?,
        #[cfg(feature = "bench")]
        TestnetCommand::Locators(args) => bench::locators_step(&args),
    }
    Ok(true)
}

async fn up(nodes: usize) -> io::Result<()> {
    // Caught from the beginning: an interrupted start is cleaned up as well.
    let mut interrupted = signal(SignalKind::interrupt())?;
    let mut terminated = signal(SignalKind::terminate())?;
    let cluster = spawn_blocking(move || ProcessCluster::joined(nodes)).await?;
    print(cluster.table());
    tokio::select! {
        _ = interrupted.recv() => Ok(()),
        _ = terminated.recv() => Ok(()),
    }
}
