//! Runs many seeds in parallel.

use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::channel;
use std::thread;

use crate::outcome::{RunOptions, RunOutcome};
use crate::scenario::Scenario;
use crate::simulation::run;

/// Runs `scenario` with `seeds` consecutive seeds from `options.seed`, on `threads` threads.
///
/// A panic is reported as a violation. **Order**: by seed.
pub fn run_seeds(
    scenario: &Scenario,
    options: &RunOptions,
    seeds: u64,
    threads: usize,
) -> Vec<RunOutcome> {
    let one = |seed| run_catching_panics(scenario, &RunOptions { seed, ..*options });
    in_parallel(options.seed..options.seed + seeds, threads, one)
}

/// The result of `run` for each seed, in order.
pub(crate) fn in_parallel<T: Send>(
    seeds: Range<u64>,
    threads: usize,
    run: impl Fn(u64) -> T + Sync,
) -> Vec<T> {
    let threads = threads.max(1);
    let (sender, results) = channel();
    thread::scope(|scope| {
        for thread in 0..threads {
            let own = seeds.clone().skip(thread);
            let sender = &sender;
            let run = &run;
            let report = move |seed| _ = sender.send((seed, run(seed)));
            scope.spawn(move || own.step_by(threads).for_each(report));
        }
    });
    let by_seed: BTreeMap<u64, T> = results.try_iter().collect();
    by_seed.into_values().collect()
}

/// As many threads as the machine has processors.
pub fn thread_count() -> usize {
    thread::available_parallelism().map_or(1, usize::from)
}

fn run_catching_panics(scenario: &Scenario, options: &RunOptions) -> RunOutcome {
    let caught = catch_unwind(AssertUnwindSafe(|| run(scenario, options)));
    caught.unwrap_or_else(|panic| {
        let text = panic
            .downcast_ref::<String>()
            .cloned()
            .or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        RunOutcome::panicked(scenario, options, text.unwrap_or_default())
    })
}
