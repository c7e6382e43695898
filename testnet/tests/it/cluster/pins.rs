//! Tests publishing releases by moving pins, and rolling them back.

use testnet::cluster::ProcessCluster;
use testnet::http::Request;
use testnet::nix::random_path;
use testnet::node::{ISOLATED, TestNode};
use testnet::program::until;
use testnet::sys::hash_part;

use crate::cluster::{realise, wait_all_return};

#[test]
fn a_member_follows_the_pin_that_a_token_moves_and_removes() {
    let cluster = ProcessCluster::on_loopback(2, "");
    let [old, new] = ["release-old", "release-new"].map(|name| random_path(name, 1000));
    let token = cluster[0].issue_token("ci", &["--push", "main", "--pin", "main"]);
    let ci = cluster[0].user_with(&[("ATTIC_NODE_TOKEN", &token)]);
    let release = |path: &str| {
        ci.run_ok(&["pin", "add", "main", "app", path, "--publish", "--keep=3"]);
    };
    let resolve = || cluster[1].get("/main/pins/app");
    ci.push(&[&old, &new]).succeeds();
    release(&old);
    release(&new);

    cluster.admit(1, &[]);
    until("the newest release", || resolve().text().trim() == new);
    release(&old);
    until("the rollback", || resolve().text().trim() == old);
    wait_all_return(&cluster, &[1], &old, 200);
    realise(&cluster, 1, &[&old]);
    ci.run_ok(&["pin", "rm", "main", "app"]);
    until("the pin to be gone", || resolve().status == 404);
}

#[test]
fn each_rollback_goes_back_one_revision_and_keeps_the_settings() {
    for node in [TestNode::start(), TestNode::start_founder(ISOLATED)] {
        let paths =
            ["one", "two", "three"].map(|name| random_path(&format!("rollback-{name}"), 1000));
        node.push(&paths).succeeds();
        for path in &paths {
            node.run_ok(&["pin", "add", "main", "app", path, "--publish", "--keep=3"]);
        }
        let rollback = ["pin", "rollback", "main", "app"];
        for expected in [&paths[1], &paths[0]] {
            node.run_ok(&rollback);
            assert_eq!(node.get("/main/pins/app").text().trim(), expected);
        }
        node.run(&rollback).exits_with(1).prints("--keep");
        let pins = node.cli().json(&["pin", "list", "main"]);
        assert_eq!(pins.as_array().unwrap().len(), 1);
        assert_eq!(pins[0]["keep"], 3);
        assert_eq!(node.get("/main/pins/app").text().trim(), paths[0]);
    }
}

#[test]
fn moving_a_pin_changes_only_the_settings_that_are_given() {
    for node in [TestNode::start(), TestNode::start_founder(ISOLATED)] {
        let paths = ["one", "two", "three"].map(|name| random_path(&format!("moved-{name}"), 1000));
        node.push(&paths).succeeds();
        let add = |path: &str, options: &[&str]| {
            node.run_ok(&[&["pin", "add", "main", "app", path], options].concat());
            let revisions = node.cli().json(&["pin", "list", "main"]);
            revisions.as_array().unwrap().len()
        };
        let resolve = || node.get("/main/pins/app");
        add(&paths[0], &["--publish", "--keep=3"]);
        assert_eq!(add(&paths[1], &[]), 2);
        assert_eq!(resolve().text().trim(), paths[1]);
        assert_eq!(add(&paths[2], &["--publish=false"]), 3);
        assert_eq!(resolve().status, 404);
        assert_eq!(add(&paths[0], &["--keep=2"]), 2);
        assert_eq!(resolve().status, 404);
    }
}

#[test]
fn a_token_cannot_roll_back_to_an_unpublished_revision() {
    let node = TestNode::start();
    let [hidden, shown] =
        ["hidden", "shown"].map(|name| random_path(&format!("rollback-{name}"), 1000));
    node.push(&[&hidden, &shown]).succeeds();
    node.run_ok(&["pin", "add", "main", "app", &hidden, "--keep=2"]);
    node.run_ok(&["pin", "add", "main", "app", &shown, "--keep=2", "--publish"]);
    let token = node.issue_token("ci", &["--pin", "main"]);
    let ci = node.user_with(&[("ATTIC_NODE_TOKEN", &token)]);
    ci.run(&["pin", "rollback", "main", "app"])
        .exits_with(1)
        .prints("no earlier revision");
    assert_eq!(node.get("/main/pins/app").text().trim(), shown);
}

#[test]
fn a_member_that_was_off_names_the_newest_release_from_its_start() {
    let mut cluster = ProcessCluster::on_loopback(2, "").join_all();
    let [old, new] = ["old", "new"].map(|name| random_path(&format!("boot-{name}"), 1000));
    cluster[0].push(&[&old, &new]).succeeds();
    cluster[0].run_ok(&["pin", "add", "main", "app", &old, "--publish"]);
    until("the old release", || {
        cluster[1].get("/main/pins/app").text().trim() == old
    });
    cluster[1].stop();
    cluster[0].run_ok(&["pin", "add", "main", "app", &new, "--publish"]);
    cluster[1].start_again();
    assert_eq!(cluster[1].get("/main/pins/app").text().trim(), new);
}

#[test]
fn the_report_of_a_path_names_only_published_pins_to_a_reader() {
    let node = TestNode::start();
    let path = random_path("release-pinned-twice", 1000);
    node.run_ok(&["push", "main", &path]);
    node.run_ok(&["pin", "add", "main", "app", &path, "--publish"]);
    node.run_ok(&["pin", "add", "main", "hidden", &path]);
    let report = || Request::get(&format!("/_node/v1/caches/main/paths/{}", hash_part(&path)));
    let token = node.issue_token("reader", &["--pull", "main"]);
    assert!(
        node.send(report().token(&token))
            .text()
            .contains(r#""pins":["app"]"#)
    );
    assert!(node.send_as_admin(report()).text().contains("hidden"));
}
