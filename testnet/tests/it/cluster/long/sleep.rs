//! Tests that a suspended member causes one timeout, not one for each request.

use std::thread;
use std::time::{Duration, Instant};

use testnet::cluster::ProcessCluster;
use testnet::program::until;
use testnet::seed::TestRng;
use testnet::sharing::SharingCluster;
use testnet::sys::in_parallel;

use crate::support::narinfo_status;

#[test]
fn misses_stop_waiting_for_an_unresponsive_member() {
    let cluster = ProcessCluster::joined_with_config(2, "[mesh]\ndeadline = \"2s\"\n");
    let miss = |number: usize| {
        let path = format!("/nix/store/{number:032}-none");
        let begun = Instant::now();
        assert_eq!(narinfo_status(&cluster[1], &path), 404);
        begun.elapsed()
    };
    cluster[0].freeze();
    in_parallel(0..4, miss);
    assert!(miss(4) >= Duration::from_secs(2), "one pause is not enough");
    miss(5);
    assert!(miss(6) < Duration::from_secs(1));
}

#[test]
fn all_downloads_from_a_nix_store_end_together() {
    const PATHS: usize = 40;
    let mut sharing = SharingCluster::new(&[""; 2]);
    let mut seed = TestRng::for_test("sleeping store");
    let install = |number| sharing.install(&[0], &format!("p{number}"), &seed.bytes(1 << 20));
    let paths: Vec<_> = (0..PATHS).map(install).collect();
    let urls: Vec<_> = paths
        .iter()
        .map(|path| sharing.await_offer(1, 1, path))
        .collect();
    sharing.nodes.network().limit(0, Some(2_500_000));
    thread::scope(|scope| {
        let get = |number: usize| sharing.nodes[1].get(&urls[number]).status;
        let clients = scope.spawn(move || in_parallel(0..PATHS, get));
        until("the transfer", || sharing.status(0).served_bytes > 4 << 20);
        sharing.nodes[0].freeze();
        let asleep = Instant::now();
        assert!(clients.join().expect("no panic").contains(&404));
        assert!(asleep.elapsed() < 3 * attic_p2p::control::REQUEST_DEADLINE);
    });
}
