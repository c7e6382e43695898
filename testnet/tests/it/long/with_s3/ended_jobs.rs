//! Tests a rebuild from a bucket whose journal still has the logs of CI jobs that the members have dropped.

use std::fs;

use serde_json::json;
use testnet::netns::NetnsHandle;
use testnet::nix::random_path;
use testnet::node::{ISOLATED, TestNode};
use testnet::program::until;
use testnet::sys::temp_dir;

use super::{S3Server, no_grace, rebuild};

#[test]
fn a_rebuild_has_only_the_live_paths_of_a_forgotten_job() {
    // The server refuses a wrong clock, so the job runs in the past, before there is a bucket.
    let dir = temp_dir();
    let clock = dir.path().join("clock");
    fs::write(&clock, "-40d").unwrap();
    let env = [
        ("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1"),
        ("FAKETIME_TIMESTAMP_FILE", clock.to_str().unwrap()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ];
    let [mut keeper, job] =
        [(); 2].map(|()| TestNode::on_host(NetnsHandle::machine(), ISOLATED, &env));
    let ticket = keeper.run_ok(&["invite", "--write", "*", "--open"]).stdout;
    let request = json!({ "ticket": ticket.trim(), "temporary": true }).to_string();
    assert_eq!(job.api("cluster/join", Some(&request)).status, 200);
    until("the job to get its key", || {
        job.view().caches.iter().any(|cache| cache.writable)
    });
    let log = format!("cluster/log/{}.log", job.id());
    let [kept, early, late] = ["kept", "early", "late"].map(|name| random_path(name, 1000));
    job.push(&[&kept, &early, &late]);
    job.run_ok(&["leave", "--no-confirm"]);
    drop(job);

    let server = S3Server::start();
    let config = no_grace(server.access());
    keeper.stop();
    fs::write(&clock, "+0d").unwrap();
    keeper.configure(&config);
    keeper.start_again();
    until("the paths to be durable", || {
        keeper
            .status()
            .bucket
            .is_some_and(|bucket| bucket.waiting == 0)
    });
    keeper.run_ok(&["rm", "main", &early]);
    assert!(keeper.data_dir().join(&log).exists());
    until("the job's log to go", || {
        keeper.run_ok(&["gc"]);
        !keeper.data_dir().join(&log).exists()
    });
    keeper.run_ok(&["rm", "main", &late]);
    keeper.run_ok(&["s3", "gc", "--force"]);

    let rebuilt = rebuild(keeper, &config, "main");
    assert!(!rebuilt.read_complete(&kept).is_empty());
    for removed in [&early, &late] {
        assert_eq!(rebuilt.narinfo("main", removed).status, 404);
    }
    until("the restored log to go", || {
        !rebuilt.data_dir().join(&log).exists()
    });
}
