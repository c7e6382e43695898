//! Tests that a node reports a problem when its queue of builds is not being pushed.

use std::fs::{self, File};

use serde_json::json;
use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::program::until;
use testnet::sys::{base_name, unix_time};

/// Queues a path as the hook would have done, this many seconds ago.
fn queue(node: &TestNode, age: u64) {
    let path = NixClient::host().add_file("unpushed-secret", &[7; 100_000]);
    let record = json!({ "path": base_name(&path), "since": unix_time().as_secs() - age });
    let dir = node.data_dir().join("queue");
    fs::create_dir_all(&dir).unwrap();
    fs::write(dir.join("incoming"), record.to_string()).unwrap();
}

#[track_caller]
fn await_status(node: &TestNode, text: &str) {
    until(text, || node.run_ok(&["status"]).stdout.contains(text));
}

#[test]
fn unpushed_builds_are_reported_with_their_cause_until_they_are_pushed() {
    let node = TestNode::start();
    let stalled = || node.metric("attic_node_push_queue_stalled");
    queue(&node, 60);
    await_status(&node, "nothing works on their queue");
    assert_eq!(stalled(), Some(1.0));

    node.run(&["queue", "run", "absent"]).fails();
    await_status(&node, "absent");

    node.run_ok(&["cache", "configure", "main", "--quota", "1kB"]);
    let worker = node
        .cli()
        .start(&["queue", "run", "main", "--packages-only=false"]);
    await_status(&node, "quota");
    node.run(&["doctor", "--dry-run"]).prints("unpushed-secret");
    let public = node.get("/_node/v1/about").text();
    assert!(public.contains("Builds are not pushed"), "{public}");
    assert!(!public.contains("unpushed-secret"), "{public}");
    assert_eq!(node.get("/healthz").status, 200);

    node.run_ok(&["cache", "configure", "main", "--quota", "none"]);
    await_status(&node, "is healthy");
    assert_eq!(stalled(), Some(0.0));
    worker.terminate().succeeds();
}

#[test]
fn a_push_under_way_is_healthy_unless_it_never_ends() {
    let node = TestNode::start();
    queue(&node, 60);
    let turn = File::create(node.data_dir().join("queue/lock")).unwrap();
    turn.lock().unwrap();
    node.run_ok(&["status"]).prints("is healthy");
    queue(&node, 3600);
    await_status(&node, "a push does not end");
}
