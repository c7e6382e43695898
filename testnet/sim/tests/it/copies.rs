//! Simulations in which members with stale views must lose no path, restore no removed path, and become idle.

use attic_p2p::record::CopyPolicy;
use testnet_sim::copies::{Invariant, Mutant, REFERENCES_FROM, TROUBLES_FROM, run};

#[test]
fn nothing_is_lost_and_nothing_comes_back() {
    for seed in (0..SEEDS).chain(RESTARTS_AMID_CHECKPOINTS) {
        if let Err(violation) = run(seed, None) {
            panic!("seed {seed}:\n{violation}");
        }
    }
}

#[test]
fn full_disks_a_failing_bucket_and_rebuilds_break_nothing() {
    for seed in TROUBLES_FROM..TROUBLES_FROM + SEEDS {
        if let Err(violation) = run(seed, None) {
            panic!("seed {seed}:\n{violation}");
        }
    }
}

#[test]
fn closures_survive_the_removals_that_have_not_seen_them() {
    for seed in REFERENCES_FROM..REFERENCES_FROM + SEEDS {
        if let Err(violation) = run(seed, None) {
            panic!("seed {seed}:\n{violation}");
        }
    }
}

#[test]
fn every_broken_member_is_caught() {
    for &(mutant, invariant, first) in MUTANTS {
        let mut violations =
            (first..first + MUTANT_SEEDS_MAX).filter_map(|seed| run(seed, Some(mutant)).err());
        assert!(
            violations.any(|violation| violation.invariant == invariant),
            "{mutant:?}"
        );
    }
}

/// To save time, each search begins at a seed that has exposed the mutant.
const MUTANTS: &[(Mutant, Invariant, u64)] = &[
    (Mutant::HintsCount, Invariant::CopiesAreMade, 2),
    (Mutant::OnlyPusherRepairs, Invariant::CopiesAreMade, 0),
    (Mutant::NeverLapses, Invariant::CopiesAreMade, 5),
    (Mutant::EvictsUnconfirmed, Invariant::NothingIsLost, 3),
    (Mutant::ConfirmsWhileBehind, Invariant::RecordsAreOnDisk, 4),
    (Mutant::PromisesWithoutRoom, Invariant::TrafficStops, 1),
    (Mutant::RejoinPushes, Invariant::NothingComesBack, 10),
    (Mutant::NoTombstones, Invariant::NothingComesBack, 0),
    (Mutant::AcceptsAnyAnswer, Invariant::NothingComesBack, 1),
    (Mutant::PlacesByPath, Invariant::ClosuresStayWhole, 0),
    (
        Mutant::IgnoresPolicy(CopyPolicy::All),
        Invariant::PoliciesAreFollowed,
        4,
    ),
    (
        Mutant::IgnoresPolicy(CopyPolicy::Own),
        Invariant::PoliciesAreFollowed,
        1,
    ),
    (Mutant::DropsLosingBuild, Invariant::PromisesAreKept, 0),
    (Mutant::KeepsLosingBuild, Invariant::BuildsSettle, 0),
    (Mutant::WaitsForLostBuild, Invariant::BuildsSettle, 23),
    (Mutant::DropsUnrecorded, Invariant::PromisesAreKept, 0),
    (Mutant::PrunesWhileCatchingUp, Invariant::PromisesAreKept, 0),
    (Mutant::PromisesUnsynced, Invariant::RecordsAreOnDisk, 42),
    (Mutant::WritesUnsynced, Invariant::RecordsAreOnDisk, 26),
    (Mutant::DropsCertificates, Invariant::NothingIsLost, 36),
    (Mutant::PushLiftsUnseen, Invariant::QuarantineWins, 0),
    (Mutant::KeepsWhatItSigns, Invariant::PoliciesAreFollowed, 0),
    (Mutant::IgnoresReads, Invariant::UsesOutliveExpiry, 0),
    (Mutant::IgnoresPins, Invariant::UsesOutliveExpiry, 0),
    (Mutant::UndoesExpiry, Invariant::UnusedPathsGo, 0),
    (Mutant::DropsUnwritten, Invariant::NewsArrives, 1000),
    (Mutant::PromisesUnwritten, Invariant::RecordsAreOnDisk, 1067),
    (Mutant::TrustsDurable, Invariant::NothingIsLost, 1010),
    (Mutant::RebuildLiftsAll, Invariant::QuarantineLasts, 1004),
    (Mutant::NothingReturns, Invariant::ClosuresSurvive, 2000),
    (Mutant::EverythingReturns, Invariant::UnusedPathsGo, 2000),
    (Mutant::ReturnsAsPush, Invariant::ForcedRemovalsLast, 2000),
];
/// A member starts with one checkpoint in force and a later one that waits for other logs.
const RESTARTS_AMID_CHECKPOINTS: [u64; 2] = [113, 289];
const SEEDS: u64 = 60;
const MUTANT_SEEDS_MAX: u64 = 300;
