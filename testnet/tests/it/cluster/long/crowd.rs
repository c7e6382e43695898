//! Concurrent requests for the same path.

use std::thread;

use testnet::cluster::{ONE_COPY, ProcessCluster};
use testnet::http::Request;
use testnet::nix::random_path;
use testnet::program::until;
use testnet::sys::in_parallel;

use crate::cluster::{chunk_traffic, realise, wait_all_return};

/// Five nodes fetch a path from a single holder at once, one for real Nix. They discover each
/// other through the holder and exchange chunks, so it sends at most three copies.
#[test]
fn five_concurrent_fetchers_exchange_chunks() {
    let mut cluster = ProcessCluster::joined(6);
    let path = random_path("crowd", LEN as usize);
    // Make the network the bottleneck, not this machine.
    (0..6).for_each(|host| cluster.network().limit(host, Some(UPLINK)));
    cluster[0].push(&[&path]).succeeds();
    wait_all_return(&cluster, &[0, 1, 2, 3, 4, 5], &path, 200);

    in_parallel(1..6, |node| match node {
        5 => realise(&cluster, node, &[&path]),
        _ => drop(cluster[node].read_complete(&path)),
    });
    let cluster = &cluster;
    let sent: Vec<u64> = (0..6).map(|node| chunk_traffic(cluster, node).0).collect();
    let received: Vec<u64> = (1..6).map(|node| chunk_traffic(cluster, node).1).collect();
    eprintln!("{LEN} bytes, sent {sent:?}, received {received:?}");
    assert!(sent[0] <= 3 * LEN, "the holder sent {}", sent[0]);
    let traded: u64 = sent[1..].iter().sum();
    assert!(traded >= 2 * LEN, "the others sent {traded}");
}

/// The first fetchers have to notice the crowd too, and all of them until the end.
#[test]
fn a_crowd_passes_small_nars_on() {
    let mut cluster = ProcessCluster::joined_with_config(6, ONE_COPY);
    let paths: Vec<String> = (0..60)
        .map(|number| random_path(&format!("crowd-{number}"), 100_000))
        .collect();
    let paths: Vec<&str> = paths.iter().map(String::as_str).collect();
    cluster[0].push(&paths).succeeds();
    cluster.wait_listed(60);
    cluster.network().limit(0, Some(500_000));

    in_parallel(1..6, |node| realise(&cluster, node, &paths));
    let (sent, _) = chunk_traffic(&cluster, 0);
    assert!(sent < 12_000_000, "the holder sent {sent} of 30 MB");
}

#[test]
fn a_laptop_on_wifi_serves_only_while_no_wired_member_does() {
    let mut cluster = ProcessCluster::with_config(3, ONE_COPY);
    cluster.make_wireless(1);
    cluster.make_wireless(2);
    let mut cluster = cluster.join_all();
    let paths = ["wifi-one", "wifi-two"].map(|name| random_path(name, 8 << 20));
    cluster[0].push(&paths).succeeds();
    cluster[1].push(&paths).succeeds();
    // The laptop's log has the others before this one.
    cluster[1]
        .push(&[random_path("wifi-last", 1000)])
        .succeeds();
    cluster.wait_listed(3);
    cluster.network().limit(0, Some(UPLINK / 3));

    cluster[2].read_complete(&paths[0]);
    let (sent, _) = chunk_traffic(&cluster, 1);
    assert!(sent < 2 << 20, "the laptop sent {sent}");
    cluster[0].freeze();
    cluster[2].read_complete(&paths[1]);
}

#[test]
fn a_wired_holder_that_sends_next_to_nothing_fails_no_download() {
    let mut cluster = ProcessCluster::with_config(3, ONE_COPY);
    cluster.make_wireless(1);
    let mut cluster = cluster.join_all();
    let path = random_path("trickle", 8 << 20);
    cluster[0].push(&[&path]).succeeds();
    cluster[1].push(&[&path]).succeeds();
    // The laptop's log has the other path before this one.
    cluster[1]
        .push(&[random_path("trickle-last", 1000)])
        .succeeds();
    cluster.wait_listed(2);
    cluster.network().limit(0, Some(1500));

    cluster[2].read_complete(&path);
}

#[test]
fn a_slow_wired_holder_loses_to_a_fast_wireless_one() {
    let mut cluster = ProcessCluster::with_config(3, ONE_COPY);
    cluster.make_wireless(1);
    let mut cluster = cluster.join_all();
    let paths: Vec<String> = (0..80)
        .map(|number| random_path(&format!("tiny-{number}"), 12_000))
        .collect();
    let paths: Vec<&str> = paths.iter().map(String::as_str).collect();
    cluster[0].push(&paths).succeeds();
    cluster[1].push(&paths).succeeds();
    // The laptop's log has the others before this one.
    cluster[1]
        .push(&[random_path("tiny-last", 1000)])
        .succeeds();
    cluster.wait_listed(81);
    cluster.network().limit(0, Some(30_000));

    realise(&cluster, 2, &paths);
    let (sent, _) = chunk_traffic(&cluster, 1);
    assert!(sent > 480_000, "the laptop sent {sent} of 960 kB");
}

/// A client that disconnects does not affect the others.
#[test]
fn clients_of_a_node_share_one_download() {
    let mut cluster = ProcessCluster::joined_with_config(2, ONE_COPY);
    let path = random_path("clients", LEN as usize / 2);
    cluster.network().limit(0, Some(UPLINK));
    cluster[0].push(&[&path]).succeeds();
    wait_all_return(&cluster, &[1], &path, 200);

    let cluster = &cluster;
    let path = &*path;
    let nar = cluster[1].nar_target(path);
    let leave = || {
        let mut client = cluster[1].connect();
        client.begin_download(&nar);
        client.skip_body(1 << 20).expect("some of the body");
    };
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| cluster[1].read_complete(path));
        }
        scope.spawn(leave);
    });
    let size = cluster[1].file_size(path);
    let (_, received) = chunk_traffic(cluster, 1);
    assert!(received < size + size / 10, "{received} of {size}");
    until("exactly one download to be stored", || {
        cluster[1].cluster_metric("flights_landed") == 1.0
    });
}

/// A range request for a NAR that is still being fetched returns the holder's bytes.
#[test]
fn a_range_of_a_nar_in_flight_is_correct() {
    let mut cluster = ProcessCluster::joined_with_config(2, ONE_COPY);
    let path = random_path("clients-ranges", LEN as usize / 4);
    cluster.network().limit(0, Some(UPLINK));
    cluster[0].push(&[&path]).succeeds();
    wait_all_return(&cluster, &[1], &path, 200);
    let nar = cluster[1].nar_target(&path);
    let complete = cluster[0].get(&nar).body;
    let middle = complete.len() / 2;
    let range = format!("bytes={middle}-{}", middle + 100_000);
    let part = cluster[1].send(Request::get(&nar).header("Range", &range));
    assert_eq!(part.status, 206);
    assert!(part.body == complete[middle..=middle + 100_000]);
}

const LEN: u64 = 64 << 20;
/// Bytes a second that a host sends, and receives.
const UPLINK: u64 = 30_000_000;
