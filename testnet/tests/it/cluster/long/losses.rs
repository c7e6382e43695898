//! Clients see no error when holders die, announce data they lack, hang or suffer bit rot.

use std::thread;

use rustix::process::{Signal, kill_process};
use testnet::cluster::{ONE_COPY, ProcessCluster};
use testnet::nix::random_path;
use testnet::program::until;
use testnet::seed::TestRng;

use crate::cluster::{chunk_traffic, push_and_spread, realise, wait_all_return};
use crate::support::flip_bits;

/// In each round, one of two holders is killed at a random byte. The response completes
/// correctly from the other.
#[test]
fn a_holder_killed_in_the_middle_of_a_response_is_replaced() {
    let mut seed = TestRng::for_test("failure_killed");
    let mut cluster = ProcessCluster::joined_with_config(3, ONE_COPY);
    let paths: Vec<String> = (0..ROUNDS)
        .map(|round| random_path(&format!("failure-killed-{round}"), LEN as usize))
        .collect();
    cluster[0].push(&paths).succeeds();
    for path in &paths {
        wait_all_return(&cluster, &[1, 2], path, 200);
        cluster[1].read_complete(path);
    }
    cluster.wait_stored_bytes(1, ROUNDS as u64 * LEN);
    (0..2).for_each(|host| cluster.network().limit(host, Some(UPLINK)));

    for (round, path) in paths.iter().enumerate() {
        let victim = round % 2;
        let at = seed.below(LEN);
        let start = chunk_traffic(&cluster, 2).1;
        thread::scope(|scope| {
            let reading = scope.spawn(|| cluster[2].read_complete(path));
            until("the response to get there", || {
                let got = chunk_traffic(&cluster, 2).1 - start;
                got >= at || reading.is_finished()
            });
            kill_process(cluster[victim].pid(), Signal::KILL).expect("kill the node");
            reading.join().expect("a whole response");
        });
        cluster[victim].crash_and_restart();
        cluster.wait_connected(&[0, 1, 2]);
    }
}

/// Corrupt local data is refetched from a peer and stored, even mid-response, without the
/// client noticing.
#[test]
fn corrupt_local_data_is_fetched_from_a_peer() {
    let mut cluster = ProcessCluster::joined_with_config(2, ONE_COPY);
    let path = push_and_spread(&cluster, 0, &[1], "failure-decay", LEN as usize);
    let intact = cluster[1].read_complete(&path);
    cluster.wait_stored_bytes(1, LEN);
    let fetched = chunk_traffic(&cluster, 1).1;

    // Skip the first block, which is checked before the response begins.
    flip(&cluster, 1, 2 << 20, 3 << 20);
    assert!(cluster[1].read_complete(&path) == intact);
    let refetched = chunk_traffic(&cluster, 1).1 - fetched;
    assert!(
        0 < refetched && refetched < LEN / 2,
        "{refetched} bytes were fetched again"
    );
    let found = cluster[1].metric("attic_node_store_read_errors_total");
    assert!(found > Some(0.0), "no damage was met");

    // And in the first block.
    flip(&cluster, 1, 100_000, LEN);
    assert!(cluster[1].read_complete(&path) == intact);
    cluster.wait_stored_bytes(1, LEN);
    cluster[0].kill();
    assert!(cluster[1].read_complete(&path) == intact);
}

/// A stale holder announcement causes no error if another holder has the data.
#[test]
fn a_holder_that_lost_its_data_fails_no_read() {
    let mut cluster = ProcessCluster::joined_with_config(3, ONE_COPY);
    let path = push_and_spread(&cluster, 0, &[1, 2], "holder-lost", LEN as usize);
    cluster[1].read_complete(&path);
    cluster.wait_stored_bytes(1, LEN);
    cluster[1].kill();
    for pack in cluster[1].packs() {
        std::fs::remove_file(pack).expect("remove a pack");
    }
    cluster[1].start_again();
    cluster.wait_connected(&[0, 1, 2]);
    cluster[2].read_complete(&path);
    assert_eq!(chunk_traffic(&cluster, 1).0, 0, "it has nothing to send");
}

/// Half of the holders are behind a dead switch, their connections open.
#[test]
fn holders_behind_a_dead_switch_fail_no_read() {
    let mut cluster = ProcessCluster::joined_with_config(5, ONE_COPY);
    let path = push_and_spread(
        &cluster,
        0,
        &[1, 2, 3, 4],
        "failover-black-holes",
        LEN as usize,
    );
    for node in 1..4 {
        cluster[node].read_complete(&path);
        cluster.wait_stored_bytes(node, LEN);
    }
    cluster.network().partition(&[&[1], &[3]]);
    cluster[4].read_complete(&path);
    // Dead peers are detected even when no requests are sent to them.
    cluster.wait_connected(&[0, 2, 4]);
}

/// A NAR that does not fit is streamed through without storing or evicting anything.
#[test]
fn a_nar_that_does_not_fit_is_streamed_through() {
    let mut cluster = ProcessCluster::joined_with_config(2, ONE_COPY);
    cluster[1].configure(&format!("{ONE_COPY}[store]\nsize-cap = \"24 MiB\"\n"));
    cluster[1].stop();
    cluster[1].start_again();
    cluster.wait_connected(&[0, 1]);
    let large = random_path("failure-no-room", 40 << 20);
    let fitting: Vec<String> = (0..4)
        .map(|number| random_path(&format!("failure-room-{number}"), 8 << 20))
        .collect();
    let paths: Vec<&str> = fitting.iter().chain([&large]).map(String::as_str).collect();
    cluster[0].push(&paths).succeeds();
    // These do not all fit, so the least recently used are evicted.
    for fits in &fitting {
        wait_all_return(&cluster, &[1], fits, 200);
        realise(&cluster, 1, &[fits]);
    }
    let before = cluster[1].usage().store;
    realise(&cluster, 1, &[&large]);
    let usage = cluster[1].usage().store;
    assert!(usage.disk_bytes <= 25 << 20, "{usage:?}");
    assert_eq!(usage.chunks, before.chunks);
}

/// Flips a byte of a node's largest pack every `step` bytes from `from` on.
fn flip(cluster: &ProcessCluster, node: usize, from: u64, step: u64) {
    let packs = cluster[node].packs().into_iter();
    let len = |pack: &std::path::PathBuf| pack.metadata().map_or(0, |meta| meta.len());
    let pack = packs.max_by_key(len).expect("a pack");
    for at in (from..len(&pack)).step_by(step as usize) {
        flip_bits(&pack, at, 0xff);
    }
}

const LEN: u64 = 12 << 20;
const ROUNDS: usize = 6;
/// Bytes a second that a holder sends.
const UPLINK: u64 = 12_000_000;
