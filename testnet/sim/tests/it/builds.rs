//! Simulations in which machines that need the same derivations split the work, and no member can block them.

use std::time::Duration;

use testnet_sim::builds::{BuildRunResult, MachineFault, Mutant, WAIT_MAX, run};

fn runs(
    fault: MachineFault,
    mutant: Option<Mutant>,
) -> impl Iterator<Item = (u64, BuildRunResult)> {
    (0..SEEDS).map(move |seed| (seed, run(seed, fault, mutant)))
}

#[test]
fn each_derivation_is_built_once_and_every_machine_is_done_sooner() {
    for fault in [MachineFault::None, MachineFault::Silent] {
        for (seed, outcome) in runs(fault, None) {
            let is_sooner = outcome.together.is_some_and(|time| time < outcome.alone);
            assert!(
                outcome.builds == outcome.derivations && is_sooner,
                "{fault:?}, seed {seed}: {outcome:?}"
            );
        }
    }
}

#[test]
fn a_silent_member_delays_one_proposal_at_most() {
    for (seed, outcome) in runs(MachineFault::Silent, None) {
        assert!(outcome.slow_proposals <= 1, "seed {seed}: {outcome:?}");
    }
}

#[test]
fn a_faulty_member_costs_a_command_the_limit_once_at_most() {
    use MachineFault::{ClaimsAll, FallsAsleep, Flaps, OffersAll, Restarts};
    for fault in [Restarts, FallsAsleep, ClaimsAll, Flaps, OffersAll] {
        for (seed, outcome) in runs(fault, None) {
            let limit = WAIT_MAX + Duration::from_secs(3);
            let is_in_time = outcome
                .together
                .is_some_and(|time| time < outcome.alone + limit);
            assert!(
                is_in_time && outcome.longest_wait < limit && outcome.is_quiet,
                "{fault:?}, seed {seed}: {outcome:?}"
            );
        }
    }
}

#[test]
fn every_broken_machine_is_caught() {
    let mut hasty = runs(MachineFault::None, Some(Mutant::SkipsObjections));
    assert!(hasty.any(|(_, outcome)| outcome.builds > outcome.derivations));
    for (fault, mutant) in [
        (MachineFault::OffersAll, Mutant::ForgetsFailedFetches),
        (MachineFault::ClaimsAll, Mutant::ForgetsWaits),
    ] {
        assert!(
            runs(fault, Some(mutant)).any(|(_, outcome)| outcome.together.is_none()),
            "{mutant:?}"
        );
    }
}

const SEEDS: u64 = 40;
