//! Members with stale views lose no path, bring none back, and come to rest.

use attic_p2p::record::CopyPolicy;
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
    for &(mutant, invariant, first) in MUTANTS {
        let mut violations =
            (first..MUTANT_SEEDS_MAX).filter_map(|seed| run(seed, Some(mutant)).err());
        assert!(
            violations.any(|violation| violation.invariant == invariant),
            "{mutant:?}"
        );
    }
}

/// To save time, each search begins at a seed that has exposed the mutant.
const MUTANTS: &[(Mutant, Invariant, u64)] = &[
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
    (Mutant::PlacesByPath, Invariant::ClosuresStayWhole, 0),
    (
        Mutant::IgnoresPolicy(CopyPolicy::All),
        Invariant::PoliciesAreFollowed,
        0,
    ),
    (
        Mutant::IgnoresPolicy(CopyPolicy::Own),
        Invariant::PoliciesAreFollowed,
        0,
    ),
    (Mutant::DropsLosingBuild, Invariant::PromisesAreKept, 0),
    (Mutant::KeepsLosingBuild, Invariant::BuildsSettle, 0),
    (Mutant::WaitsForLostBuild, Invariant::BuildsSettle, 0),
    (Mutant::DropsUnrecorded, Invariant::PromisesAreKept, 0),
    (Mutant::PrunesWhileCatchingUp, Invariant::PromisesAreKept, 0),
    (Mutant::PromisesUnsynced, Invariant::RecordsAreOnDisk, 0),
    (Mutant::WritesUnsynced, Invariant::RecordsAreOnDisk, 0),
    (Mutant::DropsCertificates, Invariant::NothingIsLost, 0),
    (Mutant::PushLiftsUnseen, Invariant::QuarantineWins, 0),
    (Mutant::RenewalLiftsUnseen, Invariant::QuarantineWins, 0),
];
const SEEDS: u64 = 60;
const MUTANT_SEEDS_MAX: u64 = 300;
