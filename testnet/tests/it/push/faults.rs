//! A push completes over a bad network and reports its failures. Acknowledged
//! paths are readable.

use std::fs;
use std::io::{Seek, Write};

use serde_json::json;
use testnet::corpus::CorpusClosure;
use testnet::nix::{NixClient, built_path};
use testnet::node::TestNode;
use testnet::program;
use testnet::proxy::{FaultProxy, ProxyFault};
use testnet::seed::TestRng;
use testnet::served::NarReadResult;
use testnet::sys::base_name;

use crate::support::{chroot_store_with, json_lines, narinfo_status, root_and_leaf};

#[test]
fn a_push_finishes_although_every_third_request_fails() {
    let node = TestNode::with_config("[push]\nbody-max = \"1 MiB\"\n");
    let closure = CorpusClosure::load("S");
    let proxy = FaultProxy::seeded(node.address(), TestRng::for_test("faulty"), 0.3);
    node.cli_through(&proxy).push(&[&closure.root]).succeeds();
    let all = proxy.log().len();
    let faults = all - proxy.count(ProxyFault::None);
    // Far enough below 30 % that chance does not fail the test.
    assert!(faults * 8 > all, "{faults} of {all} requests failed");
    for path in closure.all() {
        node.read_complete(path);
    }
}

/// Every other response is lost after the node has acted. Retries must be safe.
#[test]
fn lost_responses_do_no_harm() {
    let node = TestNode::start();
    let proxy = FaultProxy::new(node.address(), |head| match head.number % 2 {
        0 => ProxyFault::LoseAnswer,
        _ => ProxyFault::None,
    });
    let contents = TestRng::new(55).bytes(3 << 20);
    let path = NixClient::host().add_file("faulty-lost-answers", &contents);
    node.cli_through(&proxy).push(&[&path]).succeeds();
    node.read_complete(&path);
}

/// The node may also lose the push's session, and with it what the plan has found.
#[test]
fn a_reference_that_is_removed_during_a_push_is_sent_again() {
    for restarts in [false, true] {
        let (root, leaf) = root_and_leaf("faulty-removed");
        let mut node = TestNode::start();
        node.push(&[&leaf]).succeeds();
        let proxy = FaultProxy::new(node.address(), |head| {
            ProxyFault::Hold.when(head.target.ends_with("/commit"))
        });
        let user = node.cli_through(&proxy);
        let pushing = user.start(&["push", "--json", "main", &root]);
        proxy.wait_for_held_request();
        node.run_ok(&["rm", "main", &leaf]);
        if restarts {
            node.crash_and_restart();
            proxy.set_upstream(node.address());
        }
        proxy.release();
        let events = json_lines(&pushing.wait().succeeds());
        let done = json!({ "event": "done", "pushed": 2, "failed": 0, "cached": 0, "upstream": 0 });
        assert_eq!(events.last(), Some(&done));
        node.read_complete(&root);
        node.read_complete(&leaf);
    }
}

#[test]
fn a_reference_that_is_quarantined_during_a_push_stays_out() {
    let (root, leaf) = root_and_leaf("faulty-quarantined");
    let node = TestNode::start();
    node.push(&[&leaf]).succeeds();
    let proxy = FaultProxy::new(node.address(), |head| {
        ProxyFault::Hold.when(head.target.ends_with("/commit"))
    });
    let user = node.cli_through(&proxy);
    let pushing = user.start(&["push", "main", &root]);
    proxy.wait_for_held_request();
    node.run_ok(&["quarantine", "main", &leaf]);
    proxy.release();
    pushing.wait().exits_with(1).prints("quarantined");
    assert_eq!(
        [&root, &leaf].map(|path| narinfo_status(&node, path)),
        [404, 404]
    );
}

#[test]
fn a_push_to_a_stopped_node_fails_with_a_hint() {
    let mut node = TestNode::start();
    let path = NixClient::host().add_file("faulty-nobody", b"x");
    assert!(node.stop().success());
    node.push(&[&path]).fails().prints("hint:");
}

#[test]
fn exit_codes_distinguish_success_failure_and_misuse() {
    let node = TestNode::with_config("[store]\nnar-size-max = \"1 MiB\"\n");
    let host = NixClient::host();
    let small = host.add_file("faulty-small", b"small");
    let large = host.add_file("faulty-large", &TestRng::new(5).bytes(2 << 20));
    node.push(&[&small]).exits_with(0);
    let large_name = base_name(&large);
    let reason = "NAR of 2.00 MiB; the node takes at most 1.00 MiB";
    let failed = node.push(&[&small, &large]).exits_with(1);
    let last: Vec<&str> = failed.stderr.lines().rev().take(2).collect();
    let listed = format!("not pushed: {large_name}: {reason}");
    assert_eq!(last, ["error: 1 of 1 path not pushed", &listed], "{failed}");
    let failed = node
        .run(&["push", "--json", "main", &small, &large])
        .exits_with(1);
    let events = json_lines(&failed);
    let small_name = base_name(&small);
    let expected = [
        json!({
            "event": "plan", "cache": "main", "send": 0, "cached": 1, "upstream": 0,
            "too_large": 1,
        }),
        json!({ "event": "path", "path": small_name, "status": "cached", "nar_size": 120 }),
        json!({ "event": "path", "path": large_name, "status": "failed", "reason": reason }),
        json!({ "event": "done", "pushed": 0, "failed": 1, "cached": 1, "upstream": 0 }),
    ];
    assert_eq!(events, expected, "{failed}");
    node.read_complete(&small);
    assert_eq!(node.read(&large), NarReadResult::Absent);
    let cli = node.cli();
    cli.run(&["push"]).exits_with(2);
    cli.run(&["push", "main", "--no-such-flag"]).exits_with(2);
    cli.run(&["push", "no such cache!", &small]).exits_with(2);
}

/// Unknown paths and non-store paths are each reported with a reason.
#[test]
fn invalid_arguments_do_not_block_other_paths() {
    let node = TestNode::start();
    let root = root_and_leaf("faulty-known").0;
    let absent = "00000000000000000000000000000000-faulty-absent";
    let absent_path = format!("/nix/store/{absent}");
    let arguments = [root.as_str(), &absent_path, "/dev/null"];
    let unusable = [
        (
            "/dev/null",
            "/dev/null is not in /nix/store, and no link to something there",
        ),
        (absent, "not valid in the local store"),
    ];
    let push = |options: &[&str]| {
        let words = ["push", "main"].iter().chain(options).chain(&arguments);
        let words: Vec<&str> = words.copied().collect();
        node.run(&words).exits_with(1)
    };

    let dry = push(&["--dry-run"]).prints("2 paths to push, 0 to skip; nothing was pushed");
    let listed: Vec<&str> = dry.lines().take(2).collect();
    let expected = unusable.map(|(name, reason)| format!("fail {name}: {reason}"));
    assert_eq!(listed, expected, "{dry}");
    dry.prints("error: 2 paths cannot be pushed");
    let none = node.push(&arguments[1..]).exits_with(1);
    none.prints("error: 2 of 2 paths not pushed")
        .prints("hint: build or fetch it first");
    assert_eq!(node.usage().caches[0].paths, 0);

    let mut listing = tempfile::tempfile().expect("make a file");
    listing
        .write_all(arguments.join("\n").as_bytes())
        .and_then(|()| listing.rewind())
        .expect("write a list");
    let mut command = node.cli().command(&["push", "--stdin", "main"]);
    let pushed = program::start_reading(&mut command, listing.into()).wait();
    let pushed = pushed
        .exits_with(1)
        .prints("error: 2 of 4 paths not pushed");
    for (name, reason) in unusable {
        let listed = format!("not pushed: {name}: {reason}\n");
        assert!(pushed.stderr.contains(&listed), "{pushed}");
    }
    node.read_complete(&root);
    assert_eq!(node.usage().caches[0].paths, 2);

    let again = push(&["--json"]);
    let events = json_lines(&again);
    let failed = unusable.map(|(name, reason)| {
        json!({ "event": "path", "path": name, "status": "failed", "reason": reason })
    });
    assert_eq!(events[1..3], failed, "{again}");
    let cached = events[3..5].iter().all(|event| event["status"] == "cached");
    assert!(cached, "{again}");
    let done = json!({ "event": "done", "pushed": 0, "failed": 2, "cached": 2, "upstream": 0 });
    assert_eq!(events[5..], [done], "{again}");
}

/// A registered path whose files are missing fails only itself and its referrers.
#[test]
fn a_closure_with_a_missing_path_fails_only_its_root() {
    let node = TestNode::start();
    let host = NixClient::host();
    let (root, leaf) = root_and_leaf("faulty-hole");
    let other = host.add_file("faulty-hole-other", b"other");
    let holed = chroot_store_with(&[&root, &other]);
    let store = holed.physical_path("/").display().to_string();
    fs::remove_file(holed.physical_path(&leaf)).expect("remove a path's file");
    let pushed = node
        .run(&["push", "main", "--store", &store, &root, &other])
        .exits_with(1);
    let [root_name, leaf_name] = [&root, &leaf].map(|path| base_name(path));
    pushed
        .prints(&format!("not pushed: {leaf_name}: read "))
        .prints(&format!(
            "not pushed: {root_name}: it refers to {leaf_name}, which was not pushed"
        ))
        .prints("error: 2 of 3 paths not pushed");
    node.read_complete(&other);
    assert_eq!(node.usage().caches[0].paths, 1);
}

/// One path that cannot be pushed does not keep the others from being pushed.
#[test]
fn the_other_paths_of_a_push_become_visible() {
    let node = TestNode::with_config("[store]\nnar-size-max = \"1 MiB\"\n");
    let host = NixClient::host();
    let len = |n| if n == 7 { 2 << 20 } else { 9000 };
    let file = |n: u64| (format!("faulty-partial-{n}"), TestRng::new(n).bytes(len(n)));
    let paths = host.add_files((0..20).map(file));
    let failed = node.push(&paths).exits_with(1);
    let listed = |line: &&str| line.starts_with("not pushed: ");
    let listed: Vec<&str> = failed.stderr.lines().filter(listed).collect();
    assert_eq!(listed.len(), 1, "{failed}");
    assert!(
        listed[0].contains("-faulty-partial-7: NAR of 2.00 MiB; "),
        "{failed}"
    );
    failed.prints("error: 1 of 20 paths not pushed");
    for path in &paths {
        let is_complete = matches!(node.read(path), NarReadResult::Complete(_));
        assert_eq!(is_complete, !path.ends_with("faulty-partial-7"), "{path}");
    }
}

#[test]
fn a_pushed_path_can_be_read_at_once() {
    let node = TestNode::start();
    let nix = NixClient::fresh(&node, "main").set("narinfo-cache-negative-ttl", "0");
    for number in 0..10 {
        let path = built_path(
            &format!("visible-{number}"),
            &format!("echo {number} > $out"),
        );
        // Request the path too early: the node must not cache the miss.
        nix.realise(&[&path]).fails();
        node.push(&[&path]).succeeds();
        node.read_complete(&path);
        nix.realise(&[&path]).succeeds();
    }
}

#[test]
fn a_removal_whose_response_is_lost_succeeds() {
    let node = TestNode::start();
    let path = NixClient::host().add_file("lost-removal", b"removed once");
    node.push(&[&path]).succeeds();
    let proxy = FaultProxy::new(node.address(), |head| match head.number {
        0 => ProxyFault::LoseAnswer,
        _ => ProxyFault::None,
    });
    let cli = node.cli_through(&proxy);
    cli.run_ok(&["rm", "main", &path]);
    assert!(proxy.log()[0].head.target.ends_with("/remove"));
    cli.run(&["rm", "main", &path]).fails();
}
