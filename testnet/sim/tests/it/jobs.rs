//! A cluster costs what its recent CI jobs cost.

use testnet_sim::jobs::{Size, run};

#[test]
fn a_year_of_jobs_costs_little_more_than_four_months() {
    // A log is first shortened at 1 MiB, which is much beside a few jobs.
    let (members, daily_jobs, unshortened_bytes) = match std::env::var("ATTIC_NODE_TEST_JOBS") {
        Ok(jobs) => (10, jobs.parse().expect("a number of jobs"), 0),
        Err(_) => (3, 12, 1 << 20),
    };
    let [early, late] = run(Size {
        members,
        daily_jobs,
    });
    println!("day 120: {early:?}\nday 365: {late:?}");
    assert!(late.logs <= early.logs);
    assert!(late.rows <= early.rows * 3 / 2);
    assert!(late.log_bytes <= early.log_bytes * 3 / 2 + unshortened_bytes);
    assert!(late.download_bytes <= early.download_bytes * 3 / 2 + unshortened_bytes);
}
