//! A clean stop right after a push, as in `attic-node push … && poweroff`.

use testnet::cluster::{ONE_COPY, ProcessCluster};
use testnet::nix::random_path;
use testnet::program::until;
use testnet::seed::TestRng;
use testnet::served::NarReadResult;
use testnet::sys::in_parallel;
use testnet::upload::SyntheticUpload;

const LEFT: &str = "stored only on this node";

/// Pushes three paths to node 1, and stops it at once. Returns them, and the node's log.
fn push_and_stop(cluster: &mut ProcessCluster, len: usize) -> (Vec<SyntheticUpload>, String) {
    let uploads = SyntheticUpload::many(&mut TestRng::for_test("stop"), "pushed", 3, len);
    for upload in &uploads {
        cluster[1].publish("main", upload);
    }
    assert!(cluster[1].stop().success());
    (uploads, cluster[1].log())
}

#[test]
fn paths_pushed_just_before_a_stop_are_served_by_the_other_members() {
    let mut cluster = ProcessCluster::on_loopback(3, "").join_all();
    let (uploads, log) = push_and_stop(&mut cluster, 100_000);
    assert!(!log.contains(LEFT), "{log}");
    for upload in uploads {
        until("the path to be served", || {
            cluster[0].read(&upload.path()) == NarReadResult::Complete(upload.nar.clone())
        });
    }
}

#[test]
fn paths_are_announced_before_a_stop_also_if_no_copies_are_wanted() {
    let mut cluster = ProcessCluster::on_loopback(2, "[mesh]\nreplicas = 1").join_all();
    push_and_stop(&mut cluster, 1000);
    assert_eq!(cluster[0].view().paths, 3);
}

#[test]
fn a_stop_counts_the_paths_that_no_member_took() {
    for is_frozen in [false, true] {
        let mut cluster = ProcessCluster::on_loopback(2, "").join_all();
        if is_frozen {
            cluster[0].freeze();
        } else {
            cluster[0].kill();
        }
        let (_, log) = push_and_stop(&mut cluster, 1000);
        assert!(log.contains(LEFT) && log.contains("paths=3"), "{log}");
    }
}

/// The copy would take two minutes.
#[test]
fn a_stop_does_not_wait_for_slow_copies() {
    let config = "[mesh]\nupload-rate-max = \"256 KiB\"";
    let mut cluster = ProcessCluster::on_loopback(2, config).join_all();
    let (_, log) = push_and_stop(&mut cluster, 10 << 20);
    assert!(log.contains(LEFT), "{log}");
}

/// As the jobs of a CI matrix do.
#[test]
fn nodes_that_leave_together_do_not_count_on_each_other() {
    let cluster = ProcessCluster::joined_with_config(4, ONE_COPY);
    let paths = [1, 2, 3].map(|node| {
        let paths = [0, 1, 2].map(|number| random_path(&format!("together-{node}-{number}"), 1000));
        cluster[node].push(&paths).succeeds();
        paths
    });
    cluster.wait_listed(9);
    in_parallel(1..4, |node| {
        cluster[node].run_ok(&["leave", "--no-confirm"])
    });
    for path in paths.as_flattened() {
        cluster[0].read_complete(path);
    }
}

#[test]
fn a_node_with_the_last_copy_of_a_path_leaves_only_once_a_member_takes_it() {
    let mut cluster = ProcessCluster::on_loopback(2, "").join_all();
    cluster[0].stop();
    let path = random_path("last-copy", 1000);
    cluster[1].push(&[&path]).succeeds();
    let leave = ["leave", "--no-confirm"];
    cluster[1]
        .run(&leave)
        .exits_with(1)
        .prints("the cluster could lose paths")
        .prints("--force");

    cluster[0].start_again();
    cluster.wait_connected(&[0, 1]);
    cluster[1].run_ok(&leave);
    cluster[0].read_complete(&path);
}

#[test]
fn an_administrator_that_is_refused_to_leave_keeps_its_rights() {
    let cluster = ProcessCluster::on_loopback(2, "[mesh]\ncopies = \"own\"").join_all();
    cluster[0].run_ok(&["admin", "add", &cluster[1].id(), "--no-confirm"]);
    cluster[1]
        .push(&[random_path("of-an-admin", 1000)])
        .succeeds();
    cluster[1]
        .run(&["leave", "--no-confirm"])
        .exits_with(1)
        .prints("the cluster could lose paths");
    cluster[1].run_ok(&["invite"]);
    cluster[1]
        .run_ok(&["leave", "--no-confirm", "--force"])
        .prints("1 NAR on no other member");
}
