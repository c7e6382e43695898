//! Everyday disturbances do not make Nix fail.

use std::ops::Range;

use testnet::disturbances::{LaptopSetup, Scenario};
use testnet::sys::in_parallel;

#[test]
fn nix_fetches_all_paths_during_random_disturbances() {
    fetch_during_disturbances(0..4);
}

#[test]
fn nix_fetches_all_paths_during_further_random_disturbances() {
    for first in [4, 8, 12] {
        fetch_during_disturbances(first..first + 4);
    }
}

fn fetch_during_disturbances(seeds: Range<usize>) {
    in_parallel(seeds, |seed| {
        let scenario = Scenario::draw(seed as u64);
        let outcome = scenario.run(LaptopSetup::WithNode);
        assert!(outcome.status.success(), "{scenario:?}\n{outcome}");
    });
}
