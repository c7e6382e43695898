//! Network partitions.

use std::time::{Duration, Instant};

use testnet::cluster::ProcessCluster;
use testnet::nix::{NixClient, random_path};
use testnet::program::until;

use super::{assert_all_keep_returning, push_and_spread, realise, wait_all_return};
use crate::support::{assert_within, narinfo_status};

/// Both sides of a partition read and write; afterwards both have everything.
#[test]
fn both_sides_of_a_partition_go_on_and_agree_afterwards() {
    let mut cluster = ProcessCluster::joined(4);
    let before = push_and_spread(&cluster, 0, &[0, 1, 2, 3], "partition-before", 1 << 20);
    realise(&cluster, 3, &[&before]);
    cluster.wait_listed(1);
    cluster.wait_stored_bytes(3, 1 << 20);

    cluster.network().partition(&[&[2, 3]]);
    let left = random_path("partition-left", 1 << 20);
    let right = random_path("partition-right", 1 << 20);
    cluster[0].push(&[&left]).succeeds();
    cluster[2].push(&[&right]).succeeds();
    wait_all_return(&cluster, &[0, 1], &left, 200);
    wait_all_return(&cluster, &[2, 3], &right, 200);
    for (node, absent) in [(0, &right), (1, &right), (2, &left), (3, &left)] {
        let started = Instant::now();
        assert_eq!(narinfo_status(&cluster[node], absent), 404, "node {node}");
        assert_within(started, MISS_MAX, "a miss");
    }
    realise(&cluster, 1, &[&left]);
    realise(&cluster, 2, &[&before, &right]);

    cluster.network().heal_all();
    cluster.wait_connected(&[0, 1, 2, 3]);
    for path in [&before, &left, &right] {
        wait_all_return(&cluster, &[0, 1, 2, 3], path, 200);
    }
    realise(&cluster, 0, &[&right]);
    realise(&cluster, 3, &[&before, &left, &right]);
    until("all nodes to know the same paths and segments", || {
        let known = |node| {
            let view = cluster[node].view();
            (view.paths, view.log.segments, view.members)
        };
        (1..4).all(|node| known(node) == known(0))
    });
}

/// A path removed on one side of a partition stays removed, although the other side
/// re-signed it.
#[test]
fn a_new_key_restores_no_removed_path() {
    let mut cluster = ProcessCluster::joined(4);
    let [kept, removed, wrong] =
        ["removal-kept", "removal-removed", "removal-wrong"].map(|name| random_path(name, 1000));
    cluster[0].push(&[&kept, &removed]).succeeds();
    cluster[3].push(&[&wrong]).succeeds();
    for path in [&kept, &removed, &wrong] {
        wait_all_return(&cluster, &[0, 1, 2, 3], path, 200);
        realise(&cluster, 0, &[path]);
    }
    cluster.wait_listed(3);
    cluster.network().partition(&[&[2, 3]]);
    cluster[2].run_ok(&["rm", "main", &removed]);
    cluster[2].run_ok(&["quarantine", "main", &wrong]);
    let rotate = ["key", "rotate", "main", "--no-confirm"];
    for _ in 0..2 {
        cluster[0].run_ok(&rotate);
    }
    let rotated = cluster[0].public_key("main");
    cluster.network().heal_all();
    cluster.wait_connected(&[0, 1, 2, 3]);
    until("all to have the new key", || {
        let has_it = |node| cluster[node].public_key("main") == rotated;
        (0..4).all(has_it)
    });
    for path in [&removed, &wrong] {
        wait_all_return(&cluster, &[0, 1, 2, 3], path, 404);
    }
    assert_all_keep_returning(&cluster, &[0, 1, 2, 3], &removed, 404);
    wait_all_return(&cluster, &[0, 1, 2, 3], &kept, 200);
    cluster[0].push(&[&removed]).succeeds();
    wait_all_return(&cluster, &[0, 1, 2, 3], &removed, 200);
}

/// A path uploaded by `nix copy` keeps its references, even if they were concurrently
/// removed across a partition.
#[test]
fn a_path_from_nix_copy_keeps_its_references() {
    let mut cluster = ProcessCluster::joined(2);
    let built = NixClient::host().build(
        "let needed = run \"removal-needed\" ''echo needed > $out''; in \
         [ needed (run \"removal-needing\" ''echo ${needed} > $out'') ]",
    );
    let [needed, needing] = &built[..] else {
        panic!("{built:?}");
    };
    cluster[0].push(&[needed]).succeeds();
    wait_all_return(&cluster, &[1], needed, 200);
    realise(&cluster, 1, &[needed]);
    cluster.wait_listed(1);
    cluster.wait_stored_bytes(1, 1);
    cluster.network().cut(1);
    let url = cluster[1].url("main");
    let nix = NixClient::host()
        .authorised(&cluster[1])
        .on_host_of(&cluster[1]);
    nix.copy_to(&url, &[needing]).succeeds();
    cluster[0].run_ok(&["rm", "--closure", "main", needed]);
    cluster.network().heal(1);
    cluster.wait_connected(&[0, 1]);
    for path in [needed, needing] {
        wait_all_return(&cluster, &[0, 1], path, 200);
    }
    realise(&cluster, 0, &[needing]);
}

/// A laptop whose cable is out works as if it had no peers, and finds them again.
#[test]
fn a_node_without_a_link_serves_what_it_has_and_comes_back() {
    let mut cluster = ProcessCluster::joined(3);
    let had = random_path("link-had", 1 << 20);
    let missing = random_path("link-lacked", 1 << 20);
    cluster[0].push(&[&had]).succeeds();
    wait_all_return(&cluster, &[2], &had, 200);
    realise(&cluster, 2, &[&had]);
    cluster.wait_stored_bytes(2, 1 << 20);
    cluster.network().cut(2);
    cluster[0].push(&[&missing]).succeeds();
    realise(&cluster, 2, &[&had]);
    let started = Instant::now();
    assert_eq!(narinfo_status(&cluster[2], &missing), 404);
    assert_within(started, MISS_MAX, "a miss");
    // After a restart, the node must reconnect from saved addresses.
    cluster[2].crash_and_restart();
    cluster.network().heal(2);
    cluster.wait_connected(&[0, 1, 2]);
    wait_all_return(&cluster, &[2], &missing, 200);
    realise(&cluster, 2, &[&missing]);
}

/// Longest that a miss may take: the deadline (250 ms) and what a busy machine adds.
const MISS_MAX: Duration = Duration::from_secs(4);
