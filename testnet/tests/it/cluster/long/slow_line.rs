//! Tests that downloads which share a slow line wait for each other. If one gave up, Nix would build its path.

use std::time::Duration;

use testnet::link::{Line, Link};
use testnet::packages::{Packages, Realisation};
use testnet::tools;

#[test]
fn nothing_in_a_cache_is_built_with_newer_nix() {
    assert_fetched(&packages().realise_from_cache(&Link::behind(LINE)));
}

#[test]
fn nothing_in_a_nix_store_is_built_with_newer_nix() {
    assert_fetched(&packages().realise_from_nix_store(&Link::behind(LINE)));
}

/// For a newer Nix, which fetches 16 paths at once by default.
fn packages() -> Packages {
    Packages::build(CLOSURE_LEN, tools::newest_nix_store())
}

#[track_caller]
fn assert_fetched(realisation: &Realisation) {
    let Realisation { outcome, log, .. } = realisation;
    assert!(outcome.status.success(), "{outcome}\n{log}");
    assert_eq!(realisation.built(), 0, "{outcome}\n{log}");
    assert!(realisation.bytes >= CLOSURE_LEN, "{outcome}");
}

const LINE: Line = Line {
    mbit: 1.0,
    round_trip: Duration::from_millis(100),
    loss_percent: 0,
};
/// Fills the line for 48 s.
const CLOSURE_LEN: u64 = 6_000_000;
