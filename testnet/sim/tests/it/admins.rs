//! Simulations in which the administrators of a partitioned cluster must lose no key, path or administrator.

use testnet_sim::admins::{Mutant, run};

#[test]
fn concurrent_changes_by_administrators_converge() {
    for seed in 0..SEEDS {
        assert_eq!(run(seed, None), [""; 0], "seed {seed}");
    }
}

#[test]
fn every_broken_administrator_is_caught() {
    for (mutant, invariant) in [
        (
            Mutant::NeverMerges,
            "no key is lost or revived, and the earliest end counts",
        ),
        (Mutant::ReleasesUnasked, "an administrator is left"),
    ] {
        assert!(
            (0..SEEDS).any(|seed| run(seed, Some(mutant)).contains(&invariant)),
            "{mutant:?}"
        );
    }
}

const SEEDS: u64 = 200;
