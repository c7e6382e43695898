//! Tests that downloads which share a slow line wait for each other. If one gave up, Nix would build its path.

use std::time::Duration;

use testnet::link::{LineConditions, TwoHostLink};
use testnet::packages::{BuildablePackages, RealiseResult};
use testnet::tools;

#[test]
fn nothing_in_a_cache_is_built_with_newer_nix() {
    assert_fetched(&packages().realise_from_cache(&TwoHostLink::behind(LINE)));
}

#[test]
fn nothing_in_a_nix_store_is_built_with_newer_nix() {
    assert_fetched(&packages().realise_from_nix_store(&TwoHostLink::behind(LINE)));
}

/// For a newer Nix, which fetches 16 paths at once by default.
fn packages() -> BuildablePackages {
    BuildablePackages::build(CLOSURE_LEN, tools::newest_nix_store())
}

#[track_caller]
fn assert_fetched(realisation: &RealiseResult) {
    let RealiseResult { outcome, log, .. } = realisation;
    assert!(outcome.status.success(), "{outcome}\n{log}");
    assert_eq!(realisation.built(), 0, "{outcome}\n{log}");
    assert!(realisation.bytes >= CLOSURE_LEN, "{outcome}");
}

const LINE: LineConditions = LineConditions {
    mbit: 1.0,
    round_trip: Duration::from_millis(100),
    loss_percent: 0,
};
/// Fills the line for 48 s.
const CLOSURE_LEN: u64 = 6_000_000;
