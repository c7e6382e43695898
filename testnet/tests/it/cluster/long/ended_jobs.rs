//! Tests that the logs of CI jobs are dropped once their certificates have expired.

use std::fs;

use serde_json::json;
use testnet::netns::NetnsHandle;
use testnet::nix::random_path;
use testnet::node::{ISOLATED, TestNode};
use testnet::program::until;
use testnet::sys::temp_dir;

#[test]
fn a_newcomer_gets_the_paths_of_a_forgotten_job_but_not_its_log() {
    let dir = temp_dir();
    let clock = dir.path().join("clock");
    fs::write(&clock, "+0d").unwrap();
    let env = [
        ("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1"),
        ("FAKETIME_TIMESTAMP_FILE", clock.to_str().unwrap()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ];
    let start = || TestNode::on_host(NetnsHandle::machine(), ISOLATED, &env);
    let mut admin = start();
    let ticket = admin.run_ok(&["invite", "--write", "*", "--open"]).stdout;
    admin.run_ok(&["cache", "create", "team", "--private"]);

    let job = start();
    let request = json!({ "ticket": ticket.trim(), "temporary": true }).to_string();
    assert_eq!(job.api("cluster/join", Some(&request)).status, 200);
    until("the job to get its keys", || {
        job.view()
            .caches
            .iter()
            .filter(|cache| cache.writable)
            .count()
            == 2
    });
    let log = format!("cluster/log/{}.log", job.id());
    let [public, private, removed] =
        ["public", "private", "removed"].map(|name| random_path(name, 1000));
    job.run_ok(&["push", "main", &public, &removed]);
    job.run_ok(&["push", "team", &private]);
    job.run_ok(&["leave", "--no-confirm"]);
    admin.run_ok(&["rm", "main", &removed]);
    admin.run_ok(&["gc"]);
    assert!(admin.data_dir().join(&log).exists());

    admin.stop();
    fs::write(&clock, "+40d").unwrap();
    admin.start_again();
    admin.run_ok(&["gc"]);
    assert!(
        admin.data_dir().join(&log).exists(),
        "nobody has confirmed the clock"
    );
    let witness = start();
    witness.run_ok(&["join", &admin.run_ok(&["invite"]).stdout]);
    until("the job's log to go", || {
        admin.run_ok(&["gc"]);
        !admin.data_dir().join(&log).exists()
    });
    witness.run_ok(&["leave", "--no-confirm"]);
    admin.crash_and_restart();

    let newcomer = start();
    newcomer.run_ok(&["join", &admin.run_ok(&["invite"]).stdout]);
    for node in [&admin, &newcomer] {
        until("the private path to be listed", || {
            node.run(&["ls", "team"]).stdout.contains("-private")
        });
        assert!(!node.read_complete(&public).is_empty());
        assert_eq!(node.narinfo("main", &removed).status, 404);
        assert!(!node.data_dir().join(&log).exists());
    }
}
