//! Bit rot in the logs of the cluster that a node keeps.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use testnet::cluster::ProcessCluster;
use testnet::nix::random_path;
use testnet::node::TestNode;
use testnet::program::{eventually, until};
use testnet::sys::files_below;

use super::{push_and_spread, wait_all_return};

/// The log files of a node, sorted: one for each node of the cluster.
fn logs(node: &TestNode) -> Vec<PathBuf> {
    files_below(&node.data_dir().join("cluster/log"))
}

/// Flips a bit in every part of a file.
fn corrupt(file: &PathBuf) {
    let mut bytes = fs::read(file).expect("read a log");
    let len = bytes.len();
    (1..8).for_each(|part| bytes[len * part / 8] ^= 0x10);
    fs::write(file, bytes).expect("write a log");
}

/// One peer is enough to repair a node's own log and its copies of the others. The node then
/// publishes without being treated as a forger.
#[test]
fn bit_rot_in_the_logs_of_a_stopped_node_is_healed_by_its_peers() {
    let mut cluster = ProcessCluster::joined(3);
    let mut paths = Vec::new();
    for round in 0..6 {
        let pushed = push_and_spread(
            &cluster,
            round % 3,
            &[0, 1, 2],
            &format!("rot-{round}"),
            20_000,
        );
        paths.push(pushed);
    }
    cluster.wait_listed(6);
    cluster[1].stop();
    let files = logs(&cluster[1]);
    assert_eq!(files.len(), 3);
    files.iter().for_each(corrupt);
    cluster[1].start_again();
    cluster.wait_connected(&[0, 1, 2]);
    for path in &paths {
        wait_all_return(&cluster, &[1], path, 200);
    }
    // Peers accept the node's new records.
    push_and_spread(&cluster, 1, &[0, 1, 2], "rot-own", 20_000);
    // The logs become byte-identical.
    let contents = |node| {
        logs(&cluster[node])
            .iter()
            .flat_map(fs::read)
            .collect::<Vec<_>>()
    };
    eventually("the logs to be equal", EQUAL_MAX, || {
        (contents(0) == contents(1)).then_some(())
    });
    for node in 0..3 {
        until("the repair to be counted", || {
            cluster[node].cluster_metric("log_damaged") == 0.0
        });
        let log = cluster[node].log();
        assert!(
            !log.contains("misbehaves") && !log.contains("quarantine"),
            "{log}"
        );
    }
}

/// Bytes flipped under a running node are not served, and the next start finds them.
#[test]
fn bit_rot_that_is_older_than_the_last_start_costs_no_path() {
    let mut cluster = ProcessCluster::joined(2);
    let pushed = push_and_spread(&cluster, 0, &[1], "rot-first", 20_000);
    cluster.wait_listed(1);
    // While isolated with its own log damaged, the node appends nothing, even across restarts.
    cluster[1].kill();
    cluster.network().cut(1);
    logs(&cluster[1]).iter().for_each(corrupt);
    for _ in 0..2 {
        cluster[1].start_again();
        let own = random_path("rot-alone", 1000);
        cluster[1].push(&[&own]).succeeds();
        cluster[1].kill();
    }
    cluster.network().heal(1);
    cluster[1].start_again();
    cluster.wait_connected(&[0, 1]);
    wait_all_return(&cluster, &[1], &pushed, 200);
    push_and_spread(&cluster, 1, &[0], "rot-after", 20_000);
}

/// Timeout for gossip and sync to converge.
const EQUAL_MAX: Duration = Duration::from_mins(3);

/// Damaged NARs are refetched from the cluster; verification fails while any remain.
#[test]
fn verify_repair_fetches_what_is_damaged_from_peers() {
    let cluster = ProcessCluster::joined(2);
    let kept = random_path("repairing-repair", 6 << 20);
    let lost = random_path("repairing-repair-lost", 6 << 20);
    cluster[0].push(&[&kept]).succeeds();
    wait_all_return(&cluster, &[1], &kept, 200);
    super::realise(&cluster, 1, &[&kept]);
    cluster.wait_stored_bytes(1, 6 << 20);
    // This path is meant to have no copy on a peer.
    cluster[1].run_ok(&["cache", "create", "alone", "--private", "--local"]);
    cluster[1].run_ok(&["push", "alone", &lost]);
    for pack in cluster[1].packs() {
        corrupt(&pack);
    }
    let verify = |args: &[&str]| cluster[1].run(&[&["verify", "--json"], args].concat());
    let found = verify(&[]).exits_with(1).json();
    assert_eq!(found["damaged_nars"], 2, "{found}");
    let left = verify(&["--repair"]).exits_with(1).json();
    assert_eq!(left["damaged_nars"], 1, "{left}");
    assert_eq!(left["healed_nars"], 1, "{left}");
    // Served from the repaired local copy.
    cluster[1].read_complete(&kept);
    cluster[1].run_ok(&["rm", "alone", &lost]);
    cluster[1].run_ok(&["gc", "--full"]);
    verify(&[]).succeeds();
}
