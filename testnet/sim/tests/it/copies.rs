//! Members with stale views lose no path, bring none back, and come to rest.

use testnet_sim::copies::{Invariant, Mutant, run};

#[test]
fn nothing_is_lost_and_nothing_comes_back() {
    for seed in 0..SEEDS {
        if let Err(violation) = run(seed, None) {
            panic!("seed {seed}:\n{violation}");
        }
    }
}

#[test]
fn every_broken_member_is_caught() {
    // To save time, each search begins at a seed that has exposed the mutant.
    for (mutant, invariant, first) in [
        (Mutant::HintsCount, Invariant::CopiesAreMade, 1),
        (Mutant::OnlyPusherRepairs, Invariant::CopiesAreMade, 1),
        (Mutant::NeverLapses, Invariant::CopiesAreMade, 1),
        (Mutant::EvictsUnconfirmed, Invariant::NothingIsLost, 2),
        (Mutant::ConfirmsWhileBehind, Invariant::NothingIsLost, 58),
        (Mutant::PromisesWithoutRoom, Invariant::TrafficStops, 0),
        (Mutant::RejoinPushes, Invariant::NothingComesBack, 4),
        (Mutant::NoTombstones, Invariant::NothingComesBack, 3),
        (Mutant::RenewalPushes, Invariant::NothingComesBack, 1),
        (Mutant::AcceptsAnyAnswer, Invariant::NothingComesBack, 15),
    ] {
        let mut violations =
            (first..MUTANT_SEEDS_MAX).filter_map(|seed| run(seed, Some(mutant)).err());
        assert!(
            violations.any(|violation| violation.invariant == invariant),
            "{mutant:?}"
        );
    }
}

const SEEDS: u64 = 60;
const MUTANT_SEEDS_MAX: u64 = 300;
