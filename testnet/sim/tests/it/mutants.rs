//! Deliberately broken nodes: the oracle catches each and names the violated claim.

use std::collections::BTreeSet;

use clap::ValueEnum;
use testnet_sim::{Mutant, RunOptions, Scenario};

use super::options;

/// Runs a scenario whose nodes are all broken, under a few seeds: one of `claims` must be violated
/// in each of them.
#[track_caller]
fn assert_caught(mutant: Mutant, scenario: &str, claims: &[&str]) {
    let scenario = Scenario::load(scenario).expect("the scenario can be read");
    for seed in 1..=3 {
        let options = RunOptions {
            mutant: Some(mutant),
            ..options(seed)
        };
        let outcome = testnet_sim::run(&scenario, &options);
        let violated = outcome.violations.iter().map(|violation| violation.claim);
        let violated: BTreeSet<&str> = violated.collect();
        let caught = claims.iter().any(|claim| violated.contains(claim));
        assert!(caught, "{mutant:?}, seed {seed}: {:?}", outcome.violations);
    }
}

#[test]
fn skipping_chunk_verification_is_caught() {
    assert_caught(Mutant::AcceptsWrongBytes, "byzantine-bytes", &["verified"]);
    assert_caught(Mutant::AcceptsWrongBytes, "byzantine-deltas", &["verified"]);
}

#[test]
fn skipping_signature_checks_is_caught() {
    assert_caught(Mutant::BelievesAnyRecord, "byzantine-records", &["signed"]);
}

#[test]
fn forgetting_removals_is_caught() {
    assert_caught(Mutant::ForgetsRemovals, "crash-restart", &["monotonic"]);
}

#[test]
fn relying_on_gossip_alone_is_caught() {
    assert_caught(Mutant::NeverCompares, "crash-restart", &["settled"]);
}

#[test]
fn admitting_any_node_is_caught() {
    assert_caught(Mutant::AdmitsAnybody, "revoked", &["revoked"]);
}

#[test]
fn writing_before_log_sync_is_caught() {
    assert_caught(Mutant::WritesBeforeAsking, "restored-disk", &["honest"]);
}

#[test]
fn starting_from_an_old_view_is_caught() {
    assert_caught(Mutant::StartsFromOldView, "crash-restart", &["monotonic"]);
}

#[test]
fn unbounded_gossip_memory_is_caught() {
    assert_caught(Mutant::RemembersAllGossip, "sleeping-laptop", &["bounds"]);
}

#[test]
fn folding_by_arrival_order_is_caught() {
    assert_caught(Mutant::FoldsByArrival, "convergence", &["convergent"]);
}

#[test]
fn every_mutant_has_its_test() {
    // Search this file for the `assert_caught` calls.
    let source = include_str!("mutants.rs");
    for mutant in Mutant::value_variants() {
        let call = format!("assert_caught(Mutant::{mutant:?},");
        assert!(source.contains(&call), "{mutant:?}");
    }
}
