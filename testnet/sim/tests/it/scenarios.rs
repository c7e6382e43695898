//! One test per scenario. The expectations are in the scenario files.

use testnet_sim::{RunScale, Scenario, report};

use super::{options, run_and_check};

#[test]
fn a_push_is_visible_everywhere_within_two_seconds() {
    let outcomes = run_and_check("convergence");
    assert!(super::max_figure(&outcomes, "visible_max_ms") <= 2_000.0);
}

#[test]
fn a_removed_path_is_gone_within_five_seconds() {
    run_and_check("removal");
}

#[test]
fn a_removal_survives_a_partition() {
    run_and_check("removal-vs-partition");
}

#[test]
fn without_a_full_mesh_every_path_is_known_and_fetched() {
    let scenario = Scenario::load("many-members").unwrap();
    let mut options = options(1);
    let mut seeds = 3;
    if std::env::var("ATTIC_NODE_TEST_LARGE").is_ok_and(|value| value == "1") {
        options.scale = RunScale::Long;
        seeds = 1;
    }
    let outcomes = testnet_sim::run_seeds(&scenario, &options, seeds, 1);
    println!("{}", report::table(&scenario, &outcomes));
    assert_eq!(report::failures(&outcomes), "");
}

#[test]
fn a_late_joiner_catches_up() {
    run_and_check("late-joiner");
}

#[test]
fn a_revoked_node_gets_nothing_and_is_ignored() {
    run_and_check("revoked");
}

#[test]
fn a_cluster_with_churn_converges_within_thirty_seconds() {
    run_and_check("office-churn");
}

#[test]
fn crashes_and_lost_power_lose_nothing_for_long() {
    run_and_check("crash-restart");
}

#[test]
fn a_full_disk_causes_no_false_announcements() {
    run_and_check("disk-full");
}

#[test]
fn a_laptop_that_was_closed_catches_up() {
    run_and_check("sleeping-laptop");
}

#[test]
fn clock_skew_affects_only_admission() {
    run_and_check("clock-skew");
}

#[test]
fn nodes_converge_without_gossip() {
    run_and_check("gossip-silent");
}

#[test]
fn concurrent_fetchers_serve_each_other() {
    run_and_check("flash-crowd");
}

#[test]
fn nodes_read_the_bucket_once_and_exchange_chunks() {
    run_and_check("cold-bucket");
}

#[test]
fn stale_holder_records_fail_no_download() {
    run_and_check("stale-holdings");
}

#[test]
fn wrong_bytes_are_never_accepted() {
    run_and_check("byzantine-bytes");
}

#[test]
fn wrong_deltas_are_never_accepted() {
    run_and_check("byzantine-deltas");
}

#[test]
fn forged_replayed_and_contradicting_records_change_nothing() {
    run_and_check("byzantine-records");
}

#[test]
fn partitioned_halves_keep_working_and_converge_within_ten_seconds() {
    run_and_check("partition");
}

#[test]
fn a_one_way_partition_blocks_no_node_permanently() {
    run_and_check("one-way");
}

#[test]
fn replicas_outlive_the_publisher() {
    run_and_check("replicas");
}

#[test]
fn a_restored_disk_is_not_treated_as_forgery() {
    run_and_check("restored-disk");
}

#[test]
fn an_idle_office_is_quiet() {
    run_and_check("idle");
}

#[test]
fn the_same_seed_gives_the_same_trace() {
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
    let options = testnet_sim::RunOptions {
        nodes: Some(64),
        scale: RunScale::Small,
        ..options(1)
    };
    let outcome = testnet_sim::run(&scenario, &options);
    assert!(outcome.is_good(), "{:?}", outcome.violations);
    assert_eq!(outcome.nodes, 64);
    assert!(outcome.figures["visible_max_ms"] <= 2_000.0);
}
