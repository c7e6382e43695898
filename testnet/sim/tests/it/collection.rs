//! Keepers collecting one bucket under faults lose no live data and leave no
//! garbage. For a longer run, use `testnet collection --seeds 800` (12,800 schedules).

use clap::ValueEnum;
use testnet_sim::collection::{
    EventCounts, FaultProfile, Mutant, SETTINGS, Violation, run, run_seeds,
};
use testnet_sim::thread_count;

#[test]
fn keepers_lose_and_leak_nothing_whatever_goes_wrong() {
    for setting in &SETTINGS {
        let outcomes = run_seeds(setting, 1, SEEDS, None, thread_count());
        assert_eq!(outcomes.len() as u64, SEEDS);
        for outcome in &outcomes {
            let name = setting.name;
            let seed = outcome.seed;
            assert!(
                outcome.violations.is_empty(),
                "testnet collection --setting {name} --seed {seed}: {:?}",
                outcome.violations
            );
        }
        let counts = EventCounts::sum(outcomes.iter().map(|outcome| outcome.counts));
        assert!(counts.durable > 10 * SEEDS, "{}", setting.name);
        assert!(counts.deleted > SEEDS, "{}", setting.name);
    }
}

#[test]
fn one_seed_is_one_schedule() {
    let everything = FaultProfile::named("everything").expect("a setting");
    let [one, again, other] = [7, 7, 8].map(|seed| run(&everything, seed, None));
    assert_eq!((one.trace, one.counts), (again.trace, again.counts));
    assert_ne!(one.trace, other.trace);
}

/// An oracle that catches no mutant would prove nothing.
#[test]
fn every_broken_keeper_is_caught() {
    let is_loss = |violation: &Violation| matches!(violation, Violation::Lost(_));
    let is_leak = |violation: &Violation| matches!(violation, Violation::Leaked(_));
    for (mutant, setting, seed) in CAUGHT {
        let setting = FaultProfile::named(setting).expect("a setting");
        let broken = run(&setting, seed, Some(mutant));
        let caught = match mutant {
            Mutant::CollectsNothing => broken.violations.iter().any(is_leak),
            _ => broken.violations.iter().any(is_loss),
        };
        assert!(caught, "{mutant:?}: {:?}", broken.violations);
        let correct = run(&setting, seed, None);
        assert_eq!(correct.violations, [], "{mutant:?}");
    }
    assert_eq!(CAUGHT.map(|(mutant, ..)| mutant), Mutant::value_variants());
}

/// A setting and seed that expose each mutant.
const CAUGHT: [(Mutant, &str, u64); 6] = [
    (Mutant::TrustsItsIndex, "calm", 1),
    (Mutant::LooksOnlyOnce, "members-that-are-gone", 6),
    (Mutant::TakesUnknownForDead, "partitions", 1),
    (Mutant::TrustsOtherReferences, "upload-against-delete", 12),
    (Mutant::ForgetsCondemnations, "lost-answers", 732),
    (Mutant::CollectsNothing, "calm", 1),
];
/// Seeds per setting.
const SEEDS: u64 = 25;
