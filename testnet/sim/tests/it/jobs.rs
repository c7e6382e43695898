//! Checks that the size of a cluster's logs depends on its recent CI jobs, not on all that ever ran.

use testnet_sim::jobs::{RunSize, run};

#[test]
fn a_year_of_jobs_costs_little_more_than_four_months() {
    let (members, daily_jobs) = match std::env::var("ATTIC_NODE_TEST_JOBS") {
        Ok(jobs) => (10, jobs.parse().expect("a number of jobs")),
        Err(_) => (3, 12),
    };
    let [early, late] = run(RunSize {
        members,
        daily_jobs,
    });
    println!("day 120: {early:?}\nday 365: {late:?}");
    assert!(late.logs <= early.logs);
    assert!(late.rows <= early.rows * 3 / 2);
    assert!(late.log_bytes <= early.log_bytes * 3 / 2);
    assert!(late.download_bytes <= early.download_bytes * 3 / 2);
}
