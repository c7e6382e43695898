//! A member knows whether its builds are with the team, and can wait for that.

use testnet::cluster::Cluster;
use testnet::nix::random_path;
use testnet::node::TestNode;
use testnet::program::until;

use super::queue_build;

#[test]
fn a_push_says_that_it_is_only_here_or_waits_for_a_copy() {
    let mut cluster = Cluster::joined_with_config(2, "[mesh]\nreplicas = 2");
    cluster.wait_writable(1, "main");
    cluster[0].stop();
    until("the server to be missed", || {
        cluster.connected(1).is_empty()
    });
    let path = random_path("own-pushed", 1000);
    for _ in 0..2 {
        cluster[1]
            .push(&[&path])
            .succeeds()
            .prints("only here so far");
        cluster[1].stop();
        cluster[1].start_again();
    }
    let laptop = &cluster[1];
    laptop
        .run_ok(&["status"])
        .prints("This node is healthy")
        .prints("only here: waiting, as nobody who takes copies is on");
    assert_eq!(laptop.metric("attic_node_push_only_here_paths"), Some(1.0));
    laptop
        .run(&["doctor", &path])
        .prints("own-pushed is not with the team yet");
    laptop
        .push(&[&path, "--wait=copied", "--wait-timeout=1s"])
        .exits_with(1)
        .prints("not with the team within the time given");

    queue_build(laptop, "own-queued");
    let flush = laptop
        .cli()
        .start(&["queue", "flush", "main", "--wait=copied"]);
    flush.wait_for_stderr("2 paths");
    cluster[0].start_again();
    flush.wait().succeeds();
    assert_eq!(cluster[0].usage().caches[0].paths, 2);
    cluster[1]
        .run_ok(&["status"])
        .prints("Own builds: all are with the team");
    let again = cluster[1].push(&[&path]).succeeds();
    assert!(!again.stderr.contains("only here"), "{again}");
    until("the administrator to hear of it", || {
        let peers = cluster[0].run_ok(&["peers"]);
        peers.stderr.contains("all are with the team")
    });
}

#[test]
fn a_wait_that_cannot_end_fails_before_the_upload() {
    let node = TestNode::start();
    let path = random_path("own-alone", 1000);
    node.push(&[&path, "--wait=copied"])
        .fails()
        .prints("no copy can be made");
    assert_eq!(node.narinfo("main", &path).status, 404);
    node.run(&["queue", "flush", "main", "--wait=copied"])
        .fails()
        .prints("no copy can be made");
    node.run_ok(&["queue", "flush", "--wait", "main"]);
}

#[test]
fn builds_that_will_not_go_to_the_team_do_not_count() {
    let cluster = Cluster::joined_with_config(2, "[mesh]\nreplicas = 2");
    let node = &cluster[0];
    node.run_ok(&["cache", "create", "mine", "--local"]);
    let count_after_worker = |options: &[&str]| {
        let worker = node.cli().start(&[&["queue", "run"], options].concat());
        worker.wait_for_stderr("Pushing the paths");
        worker.terminate();
        queue_build(node, "own-image");
        queue_build(node, "own-tool");
        let builds = node.status().own_builds.unwrap_or_default();
        node.run_ok(&["queue", "flush", "mine"]);
        builds.only_here_paths
    };
    assert_eq!(count_after_worker(&["main"]), 2);
    assert_eq!(count_after_worker(&["main", "--exclude", "*-image"]), 1);
    assert_eq!(count_after_worker(&["mine"]), 0);
}
