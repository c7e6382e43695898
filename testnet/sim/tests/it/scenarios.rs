//! One test per scenario. The expectations are in the scenario files.

use testnet_sim::{Scale, Scenario, report};

use super::{holds, options};

#[test]
fn a_push_is_visible_everywhere_within_two_seconds() {
    let outcomes = holds("convergence");
    assert!(super::most(&outcomes, "visible_max_ms") <= 2_000.0);
}

#[test]
fn a_removed_path_is_gone_within_five_seconds() {
    holds("removal");
}

#[test]
fn a_removal_survives_a_partition() {
    holds("removal-vs-partition");
}

#[test]
fn without_a_full_mesh_every_path_is_known_and_fetched() {
    let scenario = Scenario::load("many-members").unwrap();
    let mut options = options(1);
    let mut seeds = 3;
    if std::env::var("ATTIC_NODE_TEST_LARGE").is_ok_and(|value| value == "1") {
        options.scale = Scale::Long;
        seeds = 1;
    }
    let outcomes = testnet_sim::run_seeds(&scenario, &options, seeds, 1);
    println!("{}", report::table(&scenario, &outcomes));
    assert_eq!(report::failures(&outcomes), "");
}

#[test]
fn a_late_joiner_catches_up() {
    holds("late-joiner");
}

#[test]
fn a_revoked_node_gets_nothing_and_is_ignored() {
    holds("revoked");
}

#[test]
fn an_office_that_comes_and_goes_agrees_within_thirty_seconds() {
    holds("office-churn");
}

#[test]
fn crashes_and_lost_power_lose_nothing_for_long() {
    holds("crash-restart");
}

#[test]
fn a_full_disk_causes_no_false_announcements() {
    holds("disk-full");
}

#[test]
fn a_laptop_that_was_closed_catches_up() {
    holds("sleeping-laptop");
}

#[test]
fn wrong_clocks_decide_nothing_but_who_may_connect() {
    holds("clock-skew");
}

#[test]
fn nodes_converge_without_gossip() {
    holds("gossip-silent");
}

#[test]
fn a_crowd_serves_itself() {
    holds("flash-crowd");
}

#[test]
fn nodes_read_from_the_bucket_once_and_trade() {
    holds("cold-bucket");
}

#[test]
fn stale_holdings_fail_no_download() {
    holds("stale-holdings");
}

#[test]
fn wrong_bytes_are_never_accepted() {
    holds("byzantine-bytes");
}

#[test]
fn wrong_deltas_are_never_accepted() {
    holds("byzantine-deltas");
}

#[test]
fn forged_replayed_and_contradicting_records_change_nothing() {
    holds("byzantine-records");
}

#[test]
fn halves_of_an_office_go_on_and_agree_within_ten_seconds_of_their_reunion() {
    holds("partition");
}

#[test]
fn a_one_way_partition_blocks_no_node_permanently() {
    holds("one-way");
}

#[test]
fn replicas_outlive_the_publisher() {
    holds("replicas");
}

#[test]
fn a_restored_disk_is_not_treated_as_forgery() {
    holds("restored-disk");
}

#[test]
fn an_idle_office_is_quiet() {
    holds("idle");
}

#[test]
fn one_seed_is_one_run_to_the_last_message() {
    for scenario in Scenario::all().expect("all scenarios can be read") {
        let run = |seed| testnet_sim::run(&scenario, &options(seed));
        let first = run(7);
        assert_eq!(first, run(7), "{}", scenario.name);
        assert_ne!(first.trace, run(8).trace, "{}", scenario.name);
        assert!(first.events > 0, "{}", scenario.name);
    }
}

#[test]
fn sixty_four_nodes_show_what_is_pushed_within_two_seconds() {
    let scenario = Scenario::load("convergence").expect("the scenario can be read");
    let options = testnet_sim::Options {
        nodes: Some(64),
        scale: Scale::Small,
        ..options(1)
    };
    let outcome = testnet_sim::run(&scenario, &options);
    assert!(outcome.is_good(), "{:?}", outcome.violations);
    assert_eq!(outcome.nodes, 64);
    assert!(outcome.figures["visible_max_ms"] <= 2_000.0);
}
