//! Checks that the size of a cluster's logs depends on its recent CI jobs, not on all that ever ran.

use testnet_sim::jobs::{RunSize, run};

#[test]
fn after_three_years_only_the_ids_of_former_members_and_jobs_cost_more() {
    let (members, daily_jobs) = match std::env::var("ATTIC_NODE_TEST_JOBS") {
        Ok(jobs) => (10, jobs.parse().expect("a number of jobs")),
        Err(_) => (3, 12),
    };
    let [early, late] = run(RunSize {
        members,
        daily_jobs,
    });
    println!("month 4: {early:?}\nmonth 36: {late:?}");
    assert!(late.logs <= early.logs + 1);
    assert!(late.rows <= early.rows * 3 / 2);
    // An id takes 32 bytes, and a log is compacted when a quarter of it is dead.
    let ids_bytes = (late.forgotten - early.forgotten) * 32 * 3 / 2;
    assert!(late.log_bytes <= early.log_bytes * 11 / 10 + ids_bytes);
    assert!(late.download_bytes <= early.download_bytes * 11 / 10 + ids_bytes);
}
