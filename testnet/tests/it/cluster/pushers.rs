//! Tests that all members name the same pusher of a path, and that a stolen member's pushes can be removed.

use serde_json::Value;
use testnet::cluster::ProcessCluster;
use testnet::nix::{NixClient, built_path, random_path};
use testnet::node::TestNode;
use testnet::program::{run, run_on_terminal, soon, until};

use super::wait_all_return;
use crate::support::fetch_verified;

/// Node 0 keeps every path, and the others may write.
fn office(size: usize) -> ProcessCluster {
    let cluster = ProcessCluster::with_config(size, "[mesh]\ncopies = 'all'");
    for node in 1..size {
        cluster.admit(node, &["--write", "main"]);
        cluster.wait_writable(node, "main");
    }
    cluster
}

/// Waits until the node has a copy.
#[track_caller]
fn pushed_by(node: &TestNode, path: &str) -> Value {
    soon("a copy", || {
        let listed = node.run(&["ls", "main", path, "--json"]);
        let row: Value = serde_json::from_str(&listed.stdout).ok()?;
        assert_eq!(row["store_path"], path);
        Some(row["pushed_by"].clone())
    })
}

#[test]
fn the_first_pusher_outlasts_other_pushes_a_new_key_and_a_restart() {
    let mut cluster = office(3);
    let path = random_path("tool", 1000);
    let token = cluster[1].issue_token("nightly", &["--push", "main"]);
    let user = cluster[1].user_with(&[("ATTIC_NODE_TOKEN", &token)]);
    user.push(&[&path]).succeeds();
    let first = pushed_by(&cluster[1], &path);
    assert_eq!(first["node"], cluster[1].id());
    assert_eq!(first["subject"], "nightly");

    pushed_by(&cluster[2], &path);
    for node in [2, 1] {
        cluster[node].push(&[&path]).succeeds();
    }
    cluster[0].run_ok(&["key", "rotate", "main", "--no-confirm"]);
    cluster[0].crash_and_restart();
    for node in 0..3 {
        assert_eq!(pushed_by(&cluster[node], &path), first, "on node {node}");
    }
    let long = ["ls", "main", "-l"];
    run_on_terminal(&cluster[0].cli().command(&long)).prints("(token nightly)");
    assert!(!cluster[0].run_ok(&long).stdout.contains("nightly"));
    until("the second push to show", || {
        let report = cluster[0].run(&["doctor", &path]).stdout;
        report.contains("It was pushed by") && report.contains("It was pushed again by")
    });
}

/// The steps of "A stolen member" in recovery.md.
#[test]
fn the_pushes_of_a_stolen_member_go_and_all_others_stay() {
    let mut cluster = office(3);
    let [bad, good, both] = ["bad", "good", "both"].map(|name| random_path(name, 1000));
    cluster[1].push(&[&bad, &both]).succeeds();
    cluster[2].push(&[&good, &both]).succeeds();
    for path in [&bad, &good, &both] {
        pushed_by(&cluster[0], path);
        pushed_by(&cluster[1], path);
    }
    let thief = cluster[1].id();
    let stolen_key = cluster[0].public_key("main");
    cluster[1].kill();

    cluster[0].run_ok(&["revoke", &thief, "--no-confirm"]);
    let quarantine = |more: &[&str]| {
        let command = ["quarantine", "main", "--by-member", &thief[..20]];
        cluster[0].run(&[&command, more].concat())
    };
    quarantine(&["--since", "2099-01-01"]).exits_with(2);
    until("the pushes to be older than a second", || {
        quarantine(&["--since", "1s", "--dry-run"])
            .succeeds()
            .stdout
            .is_empty()
    });
    let planned = quarantine(&["--since", "1h", "--dry-run"]).succeeds();
    assert_eq!(planned.stdout.trim(), bad.trim_start_matches("/nix/store/"));
    wait_all_return(&cluster, &[0], &bad, 200);
    quarantine(&[])
        .succeeds()
        .prints("1 path removed")
        .prints("another member has pushed the same contents");
    wait_all_return(&cluster, &[0, 2], &bad, 404);

    cluster[0].run_ok(&["key", "rotate", "main", "--no-confirm"]);
    until("the stolen key to end", || {
        let retire = ["key", "retire", "main", &stolen_key, "--no-confirm"];
        cluster[0].run(&retire).stderr.contains("✅")
    });
    fetch_verified(&cluster.nix(0, "main"), &[&good, &both]);
    wait_all_return(&cluster, &[0, 2], &bad, 404);
}

#[test]
fn commands_that_reach_no_member_say_so() {
    let mut cluster = office(3);
    let [bad, old] = ["bad", "old"].map(|name| random_path(name, 1000));
    cluster[1].push(&[&bad]).succeeds();
    cluster[0].push(&[&old]).succeeds();
    pushed_by(&cluster[0], &bad);
    cluster[0].run_ok(&["pin", "add", "main", "release", &old]);
    cluster[0].issue_token("ci", &["--pull", "main"]);
    let thief = cluster[1].id();
    let other = cluster[2].id();
    cluster[1].kill();
    cluster[2].kill();

    let unheard = "no other member was reached";
    cluster[0]
        .run_ok(&["revoke", &thief, "--no-confirm"])
        .prints(unheard);
    for command in [
        &["pin", "rm", "main", "release"][..],
        &["rm", "main", &old],
        &["token", "revoke", "--sub", "ci", "--no-confirm"],
        &["member", "set", &other, "--read", "*"],
        &["member", "set", &other, "--read=-public"],
        &["admin", "add", &other, "--no-confirm"],
        &["admin", "remove", &other],
        &["cache", "create", "spare", "--public"],
        &["cache", "configure", "spare", "--priority", "7"],
        &["key", "rotate", "spare", "--no-confirm"],
        &["cache", "destroy", "spare", "--no-confirm"],
    ] {
        cluster[0].run_ok(command).prints(unheard);
    }
    let local = cluster[0].run_ok(&["cache", "create", "own", "--local"]);
    assert!(!local.stderr.contains(unheard), "{}", local.stderr);
    let quarantine = ["quarantine", "main", "--by-member", &thief];
    cluster[0]
        .run(&quarantine)
        .exits_with(1)
        .prints("run this again");
    wait_all_return(&cluster, &[0], &bad, 404);

    cluster[2].start_again();
    until("the command to succeed", || {
        cluster[0].run(&quarantine).status.success()
    });
    cluster[0].push(&[&bad]).succeeds().prints(&format!(
        "{} was quarantined",
        bad.trim_start_matches("/nix/store/")
    ));
    wait_all_return(&cluster, &[0, 2], &bad, 200);
}

#[test]
fn an_unattended_push_brings_a_quarantined_path_back_only_as_a_new_build() {
    let cluster = office(2);
    let node = &cluster[1];
    let salt = random_path("salt", 8);
    let build = || {
        let bad = random_path(&format!("planted-{}", &salt[11..20]), 100);
        let script = format!("echo ${{builtins.storePath \"{bad}\"}} > $out");
        (built_path("needs-planted", &script), bad)
    };
    let (referrer, bad) = build();
    cluster[0].push(&[&bad]).succeeds();
    pushed_by(node, &bad);
    cluster[0].run_ok(&["quarantine", "main", &bad]);
    wait_all_return(&cluster, &[1], &bad, 404);
    let built = |path: &str| {
        let mut hook = node.cli().command(&["hook"]);
        let derivation = "/nix/store/00000000000000000000000000000000-x.drv";
        run(hook.env("OUT_PATHS", path).env("DRV_PATH", derivation)).succeeds();
    };

    built(&referrer);
    for _ in 0..2 {
        let flushed = node.run(&["queue", "flush", "main", "--packages-only=false"]);
        flushed.exits_with(1).prints("is quarantined");
    }
    wait_all_return(&cluster, &[0, 1], &bad, 404);
    node.run(&["doctor", &bad]).prints("by a quarantine");

    let nix = NixClient::host();
    let referrers = nix.query("--referrers-closure", &[&bad]);
    let mut delete = vec!["--delete", "--ignore-liveness"];
    delete.extend(referrers.iter().map(String::as_str));
    nix.run_ok("nix-store", &delete);
    build();
    built(&bad);
    node.run_ok(&["queue", "flush", "main", "--packages-only=false"]);
    wait_all_return(&cluster, &[0, 1], &referrer, 200);
}

#[test]
fn doctor_names_who_pushed_a_path_of_the_same_name() {
    let cluster = office(2);
    let salt = random_path("salt", 8);
    let [theirs, ours] = [1, 2]
        .map(|input| built_path("app-1.0", &format!("echo {input} {} > $out", &salt[11..20])));
    cluster[0].push(&[&theirs]).succeeds();
    cluster[1].push(&[&ours]).succeeds();
    wait_all_return(&cluster, &[1], &theirs, 200);
    until("the other path to be named", || {
        let report = cluster[1].run(&["doctor", &ours]).stdout;
        report.contains("This machine pushed app-1.0 first")
            && report.contains(theirs.trim_start_matches("/nix/store/"))
            && report.contains(&cluster[0].id()[..12])
    });
}

#[test]
fn du_tells_pushes_from_fetched_paths_and_copies() {
    let cluster = ProcessCluster::joined_with_config(3, "[mesh]\nreplicas = 2");
    let path = random_path("tool", 1000);
    cluster[0].push(&[&path]).succeeds();
    let reasons = |node: usize| {
        let usage = cluster[node].cli().json(&["du", "main"]);
        let reasons = &usage["caches"][0]["reasons"];
        ["pushed", "fetched", "copies"].map(|reason| reasons[reason]["paths"].as_u64().unwrap())
    };
    assert_eq!(reasons(0), [1, 0, 0]);
    let keeper = soon("a copy", || {
        [1, 2].into_iter().find(|node| reasons(*node) == [0, 0, 1])
    });
    let reader = 3 - keeper;
    let nix = cluster.nix(reader, "main");
    nix.realise(&[&path]).succeeds();
    until("the fetched path", || reasons(reader) == [0, 1, 0]);
    let piped = cluster[reader].run_ok(&["du"]);
    assert!(piped.stderr.contains("copies for others") && !piped.stdout.contains("copies"));
}

#[test]
fn a_push_to_a_cache_that_the_member_may_not_read_names_the_missing_right() {
    let cluster = ProcessCluster::new(2);
    let ticket = cluster[0].run_ok(&["invite"]).stdout;
    cluster.join(1, ticket.trim()).succeeds();
    cluster[0].run_ok(&["cache", "create", "team"]);
    let path = random_path("without-the-right", 1000);
    cluster[1]
        .run(&["push", "team", &path])
        .exits_with(1)
        .prints("has no cache team, and may not read a private one");
    cluster[0]
        .run(&["push", "taem", &path])
        .exits_with(1)
        .prints("cache taem does not exist");
}

#[test]
fn destroying_a_cache_first_names_the_writers_that_are_out_of_reach() {
    let mut cluster = office(2);
    cluster.wait_connected(&[0, 1]);
    let warning = "their pushes and pins are destroyed too";
    let unconfirmed = ["cache", "destroy", "main"];
    let asked = cluster[0].run(&unconfirmed).fails();
    assert!(!asked.stderr.contains(warning), "{asked}");

    let writer = cluster[1].id();
    cluster[1].kill();
    until("the absent writer to be named", || {
        let asked = cluster[0].run(&unconfirmed).fails();
        asked.stderr.contains(warning) && asked.stderr.contains(&writer)
    });
    cluster[0]
        .run_ok(&["cache", "destroy", "main", "--no-confirm"])
        .prints("pushes that will be discarded");
}
