//! Slow lines, which all downloads and logs of a host share. The expectations are in the scenario files.

use testnet_sim::Scenario;

use super::{altered_scenario, assert_all_good, run_and_check};

#[test]
fn downloads_that_share_a_line_all_finish_and_cross_it_once() {
    run_and_check("slow-line");
}

#[test]
fn downloads_finish_at_256_kbit() {
    assert_all_good(&altered_scenario("slow-line", "5Mbit/s", "256kbit/s"), 3);
}

#[test]
fn downloads_fill_a_line_with_a_long_round_trip() {
    assert_all_good(&altered_scenario("slow-line", "15ms", "150ms"), 10);
}

#[test]
fn lost_packets_repeat_no_request() {
    assert_all_good(
        &altered_scenario("slow-line", "[expect]", "[network]\nloss = 0.02\n[expect]"),
        10,
    );
}

#[test]
fn a_busy_line_does_not_hide_a_source_that_fell_asleep() {
    let sleep = "[[step]]\nat = \"70s\"\nsleep = { who = \"1\" }\n[expect]";
    assert_all_good(&altered_scenario("slow-line", "[expect]", sleep), 10);
}

#[test]
fn logs_catch_up_at_256_kbit_and_cross_once() {
    assert_all_good(&Scenario::load("slow-log").expect("a scenario"), 5);
}

#[test]
fn logs_do_not_wait_behind_downloads() {
    run_and_check("slow-log-and-downloads");
}

#[test]
fn a_crowd_waits_for_a_slow_holder() {
    assert_all_good(&Scenario::load("slow-holder").expect("a scenario"), 5);
}

#[test]
fn a_slow_holder_is_left_for_a_fast_one() {
    run_and_check("slow-and-fast-holders");
}
