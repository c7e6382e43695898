//! `testnet bench`, and the steps that it runs in processes of their own.

use std::error::Error;
use std::fs;
use std::path::PathBuf;

use clap::{Parser, ValueEnum};
use testnet::bench::{self, Benchmark, locators};

use super::output::print;

#[derive(Debug, Parser)]
pub(crate) struct BenchArgs {
    /// Benchmarks to run
    #[arg(value_enum, required = true)]
    subjects: Vec<Benchmark>,
    /// Repetitions of each measurement; the median counts
    #[arg(long, default_value = "3", value_parser = clap::value_parser!(u32).range(1..))]
    repeat: u32,
    /// Output file for the results
    #[arg(long, value_name = "FILE", default_value = "bench.json")]
    json: PathBuf,
}

#[derive(Debug, Parser)]
pub(crate) struct LocatorsArgs {
    /// Step to run
    #[arg(value_enum)]
    step: LocatorsStep,
    /// Directory of the table
    dir: PathBuf,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum LocatorsStep {
    Fill,
    Read,
}

pub(crate) fn measure(args: &BenchArgs) -> Result<(), Box<dyn Error>> {
    let rows = bench::run(&args.subjects, args.repeat);
    print(bench::table(&rows));
    fs::write(&args.json, serde_json::to_string_pretty(&rows)? + "\n")
        .map_err(|error| format!("write {}: {error}", args.json.display()))?;
    Ok(())
}

pub(crate) fn locators_step(args: &LocatorsArgs) {
    match args.step {
        LocatorsStep::Fill => locators::fill(&args.dir),
        LocatorsStep::Read => print(locators::read(&args.dir)),
    }
}
