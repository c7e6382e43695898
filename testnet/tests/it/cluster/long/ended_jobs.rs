//! Tests that the logs of CI jobs and former members are dropped once their certificates have expired.

use std::fs;
use std::path::Path;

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
    let start = || start_with_clock(&clock);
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
    newcomer.run_ok(&["join", &admin.run_ok(&["invite", "--read=*"]).stdout]);
    for node in [&admin, &newcomer] {
        until("the private path to be listed", || {
            node.run(&["ls", "team"]).stdout.contains("-private")
        });
        assert!(!node.read_complete(&public).is_empty());
        assert_eq!(node.narinfo("main", &removed).status, 404);
        assert!(!node.data_dir().join(&log).exists());
    }
}

#[test]
fn a_machine_whose_log_was_dropped_joins_again_with_a_new_id() {
    let dir = temp_dir();
    let clock = dir.path().join("clock");
    fs::write(&clock, "+0d").unwrap();
    let [mut admin, mut laptop, mut runner] = [(); 3].map(|()| start_with_clock(&clock));
    let counted = |admin: &TestNode| admin.run_ok(&["invite", "--write", "main"]).stdout;
    let open = |admin: &TestNode| {
        admin
            .run_ok(&["invite", "--write", "main", "--open"])
            .stdout
    };
    let mut former = Vec::new();
    for node in [&laptop, &runner] {
        node.run_ok(&["join", &counted(&admin)]);
        let path = random_path("before", 1000);
        node.run_ok(&["push", "main", &path]);
        former.push((node.id(), path));
        node.run_ok(&["leave", "--no-confirm"]);
    }

    for node in [&mut admin, &mut laptop, &mut runner] {
        node.stop();
    }
    fs::write(&clock, "+40d").unwrap();
    for node in [&mut admin, &mut laptop, &mut runner] {
        node.start_again();
    }
    // No log is dropped before another member has confirmed the clock.
    let witness = start_with_clock(&clock);
    witness.run_ok(&["join", &counted(&admin)]);
    until("the logs to go", || {
        admin.run_ok(&["gc"]);
        let logs = admin.data_dir().join("cluster/log");
        former
            .iter()
            .all(|(id, _)| !logs.join(format!("{id}.log")).exists())
    });

    let returning = [(&laptop, counted(&admin)), (&runner, open(&admin))];
    for ((node, ticket), (id, before)) in returning.into_iter().zip(former) {
        node.run_ok(&["join", &ticket]);
        assert_ne!(node.id(), id);
        let after = random_path("after", 1000);
        node.run_ok(&["push", "main", &after]);
        for path in [before, after] {
            until("the path to be served", || {
                witness.narinfo("main", &path).status == 200
            });
        }
    }
}

fn start_with_clock(clock: &Path) -> TestNode {
    let env = [
        ("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1"),
        ("FAKETIME_TIMESTAMP_FILE", clock.to_str().unwrap()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ];
    TestNode::on_host(NetnsHandle::machine(), ISOLATED, &env)
}
