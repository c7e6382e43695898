//! Counts how often Nix fails during random disturbances, with and without a node on its machine.

use super::{ResultRow, progress};
use crate::disturbances::{LaptopSetup, Scenario};
use crate::sys::{env_number, in_parallel};

pub(super) fn disturbances() -> Vec<ResultRow> {
    let seeds = env_number("ATTIC_NODE_BENCH_SEEDS", 100) as usize;
    let failure_percent = |setup| {
        let mut failures = 0;
        for first in (0..seeds).step_by(OFFICES_AT_ONCE) {
            let batch = first..seeds.min(first + OFFICES_AT_ONCE);
            let has_failed = in_parallel(batch, |seed| {
                let scenario = Scenario::draw(seed as u64);
                let has_failed = !scenario.run(setup).status.success();
                if has_failed {
                    progress(&format!("Nix fails {setup:?} in {scenario:?}"));
                }
                has_failed
            });
            failures += has_failed.into_iter().filter(|failed| *failed).count();
        }
        100.0 * failures as f64 / seeds as f64
    };
    let what = format!("failed fetches in {seeds} random scenarios");
    let with_node = failure_percent(LaptopSetup::WithNode);
    let without_node = failure_percent(LaptopSetup::WithoutNode);
    let row = ResultRow::new(what, with_node, "%").against("without a node", without_node);
    vec![row.at_most(1.0)]
}

/// An office mostly waits, so that many fit on few processors.
const OFFICES_AT_ONCE: usize = 10;
