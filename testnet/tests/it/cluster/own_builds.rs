//! Tests that a member reports whether its builds are safe without it, and can wait for that.

use testnet::cluster::ProcessCluster;
use testnet::nix::random_path;
use testnet::node::TestNode;
use testnet::program::{run_on_terminal, until};

use super::queue_build;

#[test]
fn a_push_says_that_it_is_only_here_or_waits_for_a_copy() {
    let mut cluster = ProcessCluster::joined_with_config(2, "[mesh]\nreplicas = 2");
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
        .prints("own-pushed is not safely copied yet");
    let wait = ["push", "main", &path, "--wait=copied", "--wait-timeout=2s"];
    let waited = run_on_terminal(&laptop.cli().command(&wait))
        .exits_with(1)
        .prints("not safely copied within the time given");
    assert!(!waited.stdout.contains("left)"), "{waited}");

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
        .prints("Own builds: nothing waits to be copied");
    let again = cluster[1].push(&[&path]).succeeds();
    assert!(!again.stderr.contains("only here"), "{again}");
    until("the administrator to hear of it", || {
        let peers = cluster[0].run_ok(&["peers"]).stderr;
        peers.contains("Saved on 2 machines") && !peers.contains("Builds of")
    });
}

#[test]
fn a_wait_ends_with_a_colleagues_copy_and_a_warning_while_the_server_is_off() {
    let [colleague, laptop, server] = [0, 1, 2];
    let mut cluster = ProcessCluster::on_loopback(3, "");
    cluster[server].stop();
    cluster[server].configure("[mesh]\ncopies = 'all'\nname = 'nas'");
    cluster[server].start_again();
    let mut cluster = cluster.join_all();
    let id = cluster[server].id();
    until("the server to be known", || {
        let peer = cluster.peer(laptop, &id);
        peer.is_some_and(|peer| peer.keeps_all && peer.name.is_some())
    });
    cluster[server].stop();
    until("the server to be missed", || {
        cluster.connected(laptop).len() == 1
    });

    let path = random_path("own-evening", 1000);
    let reason = "1 path not on a server yet: nas is off";
    for wait in [&["push", "main", &path][..], &["queue", "flush", "main"]] {
        let waited = cluster[laptop].run_ok(&[wait, &["--wait=copied"]].concat());
        assert!(!waited.stderr.contains("safely copied"), "{waited}");
        waited
            .prints("warning: another member has a copy")
            .prints(reason);
    }
    let node = &cluster[laptop];
    node.run_ok(&["status"]).prints(reason);
    node.run(&["doctor", &path]).prints(reason);
    node.push(&[&path]).succeeds().prints("on a server yet");
    assert_eq!(node.metric("attic_node_push_only_here_paths"), Some(0.0));
    assert_eq!(
        node.metric("attic_node_push_not_on_server_paths"),
        Some(1.0)
    );
    queue_build(node, "own-later");
    until("the administrator to hear of both", || {
        let peers = cluster[colleague].run_ok(&["peers"]).stderr;
        peers.contains("only there: queued") && peers.contains(reason)
    });

    cluster[server].start_again();
    cluster.wait_connected(&[colleague, laptop, server]);
    cluster[laptop]
        .push(&[&path, "--wait=copied"])
        .succeeds()
        .prints("The paths are safely copied");
    assert_eq!(cluster[server].usage().caches[0].paths, 1);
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
    let cluster = ProcessCluster::joined_with_config(2, "[mesh]\nreplicas = 2");
    let node = &cluster[0];
    node.run_ok(&["cache", "create", "mine", "--public", "--local"]);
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
