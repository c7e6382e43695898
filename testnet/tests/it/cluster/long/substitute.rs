//! Nix can fetch a path pushed to one node through any other.

use std::time::{Duration, Instant};

use rustix::process::{Signal, kill_process};
use testnet::cluster::{ONE_COPY, ProcessCluster};
use testnet::corpus::CorpusClosure;
use testnet::nix::random_path;
use testnet::program::until;

use crate::cluster::{push_and_spread, realise, wait_all_return};
use crate::support::{flip_bits, narinfo_status};

/// A closure is pushed to A, and Nix fetches it through B, C and D. After A dies, they also serve a
/// path that only B had fetched.
#[test]
fn peers_serve_a_push_before_and_after_its_node_dies() {
    let mut cluster = ProcessCluster::joined(4);
    let closure = CorpusClosure::load("S");
    let known_to_b = random_path("lookup-known-to-b", 3 << 20);
    cluster[0].push(&[&closure.root, &known_to_b]).succeeds();
    wait_all_return(&cluster, &[0, 1, 2, 3], &closure.root, 200);

    for node in [1, 2, 3] {
        realise(&cluster, node, &[&closure.root]);
        let received: u64 = cluster.peers(node).iter().map(|p| p.received_bytes).sum();
        assert!(received > 0, "node {node} fetched from nobody");
    }
    realise(&cluster, 1, &[&known_to_b]);
    cluster[0].kill();
    for node in [1, 2, 3] {
        realise(&cluster, node, &[&closure.root, &known_to_b]);
    }
}

/// An unresponsive peer delays a miss only until the deadline, and a later retry hits.
#[test]
fn an_unresponsive_peer_misses_at_the_deadline_and_hits_on_retry() {
    let config = "[mesh]\nreplicas = 1\ndeadline = \"500ms\"\n";
    let mut cluster = ProcessCluster::joined_with_config(2, config);
    let late = random_path("lookup-late", 1 << 20);
    // Node 1 misses the announcement, and its question gets no answer.
    cluster.network().partition(&[&[1]]);
    cluster[0].push(&[&late]).succeeds();
    let started = Instant::now();
    assert_eq!(narinfo_status(&cluster[1], &late), 404);
    let took = started.elapsed();
    assert!(
        took >= Duration::from_millis(500),
        "nobody was waited for: {took:?}"
    );
    assert!(took < Duration::from_secs(4), "a miss took {took:?}");
    cluster.network().heal_all();
    // Lost packets arrive whenever TCP retransmits them.
    wait_all_return(&cluster, &[1], &late, 200);
    realise(&cluster, 1, &[&late]);
}

/// A pushed path is replicated to a second holder without being requested.
#[test]
fn a_pushed_path_outlives_its_node() {
    let mut cluster = ProcessCluster::joined(4);
    let path = random_path("outlives-its-node", 5 << 20);
    cluster[0].push(&[&path]).succeeds();
    let has_path = |node: usize| {
        let usage = cluster[node].usage();
        usage.caches.iter().any(|cache| cache.file_bytes >= 5 << 20)
    };
    until("another node to hold the path", || (1..4).any(has_path));
    cluster[0].kill();
    for node in 1..4 {
        realise(&cluster, node, &[&path]);
    }
}

/// The peer stops responding but keeps its connections open.
#[test]
fn a_frozen_peer_fails_no_build() {
    let cluster = ProcessCluster::joined(4);
    let path = push_and_spread(&cluster, 0, &[1, 2, 3], "failover-frozen", 20 << 20);
    realise(&cluster, 1, &[&path]);
    cluster.wait_stored_bytes(1, 20 << 20);
    cluster[0].freeze();
    realise(&cluster, 2, &[&path]);
    cluster[0].thaw();
    cluster[1].freeze();
    realise(&cluster, 3, &[&path]);
    cluster[1].thaw();
}

/// The first request waits for the frozen holder. The path is then a miss until the holder
/// responds again.
#[test]
fn a_frozen_sole_holder_is_waited_for_once() {
    let cluster = ProcessCluster::joined_with_config(2, ONE_COPY);
    let path = push_and_spread(&cluster, 0, &[1], "fallback-frozen", 1 << 20);
    let url = cluster[1].nar_target(&path);
    cluster[0].freeze();
    assert_eq!(cluster[1].get(&url).status, 404);
    assert_eq!(narinfo_status(&cluster[1], &path), 404);
    cluster[0].thaw();
    wait_all_return(&cluster, &[1], &path, 200);
    realise(&cluster, 1, &[&path]);
}

/// A source that is killed in the middle of a transfer is replaced before the client notices.
#[test]
fn a_source_killed_in_mid_transfer_is_replaced() {
    let mut cluster = ProcessCluster::joined_with_config(3, ONE_COPY);
    let path = push_and_spread(&cluster, 0, &[1, 2], "failure-killed", 24 << 20);
    realise(&cluster, 1, &[&path]);
    cluster.wait_stored_bytes(1, 24 << 20);
    for source in [0, 1] {
        cluster.network().limit(source, Some(4 << 20));
    }
    let victim = cluster[0].pid();
    let reading = &cluster;
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| realise(reading, 2, &[&path]));
        until("the transfer to be under way", || {
            let peers = reading.peers(2);
            let received: u64 = peers.iter().map(|peer| peer.received_bytes).sum();
            received > 2 << 20 || reader.is_finished()
        });
        assert!(
            !reader.is_finished(),
            "it was over before anybody was killed"
        );
        kill_process(victim, Signal::KILL).expect("kill a source");
        reader.join().expect("the client noticed nothing");
    });
}

/// Data from peers is verified. Neither a peer with a corrupt disk nor the nodes that fetch
/// from it serve wrong bytes.
#[test]
fn damaged_bytes_of_a_peer_reach_no_client() {
    let mut cluster = ProcessCluster::joined_with_config(2, ONE_COPY);
    let path = push_and_spread(&cluster, 0, &[1], "adversary-damaged", 4 << 20);
    cluster[0].kill();
    for pack in cluster[0].packs() {
        flip_bits(&pack, pack.metadata().expect("a pack").len() / 2, 1);
    }
    cluster[0].start_again();
    cluster.wait_connected(&[0, 1]);
    let nix = cluster.nix(1, "main");
    nix.realise(&[&path]).fails();
    assert!(!nix.has(&path));
    // `read` panics on wrong bytes; any other outcome is fine.
    let _ = cluster[1].read(&path);
}
