//! A cluster fetches an upstream NAR once, however many nodes request it concurrently.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use attic_p2p::ids::NodeId;
use attic_p2p::placement::rank;
use attic_store::NarHash;
use testnet::cluster::ProcessCluster;
use testnet::nix::NixClient;
use testnet::program::eventually;
use testnet::proxy::{FaultProxy, ProxyFault};
use testnet::static_cache::StaticCache;
use testnet::sys::in_parallel;

use super::{assert_downloads, config, is_nar, nix, upstream_with};
use crate::support::fetch_verified;

/// Downloads a path's NAR from all nodes at once, while `meanwhile` runs.
fn download_from_all(
    cluster: &ProcessCluster,
    path: &str,
    meanwhile: impl FnOnce(),
) -> Vec<Vec<u8>> {
    let nodes = 0..cluster.size();
    let targets: Vec<_> = nodes
        .clone()
        .map(|node| cluster[node].nar_target(path))
        .collect();
    let download = |node: usize| {
        let response = cluster[node].get(&targets[node]);
        assert!(response.status == 200 && response.complete);
        response.body
    };
    thread::scope(|scope| {
        let clients = scope.spawn(|| in_parallel(nodes, download));
        meanwhile();
        clients.join().expect("no panic")
    })
}

/// A proxy that lets the first request for a NAR wait until it is released.
fn stalling_first_nar(upstream: &StaticCache) -> FaultProxy {
    let is_first = AtomicBool::new(true);
    FaultProxy::new(upstream.address(), move |head| {
        ProxyFault::Hold.when(is_nar(head) && is_first.swap(false, Ordering::Relaxed))
    })
}

/// Node indices, ranked by which should fetch a path's NAR from upstreams.
pub(crate) fn ranked(nodes: &[String], path: &str) -> Vec<usize> {
    let nar: NarHash = NixClient::host().nar_hashes(&[path])[0]
        .parse()
        .expect("a NAR hash");
    let ids: Vec<NodeId> = nodes
        .iter()
        .map(|id| id.parse().expect("a node id"))
        .collect();
    let ranked = rank(nar.as_bytes(), ids.iter().copied());
    let number = |node: &NodeId| ids.iter().position(|id| id == node).expect("one of them");
    ranked.iter().map(number).collect()
}

#[test]
fn twenty_nodes_share_one_upstream_fetch() {
    let (upstream, path) = upstream_with("crowd-twenty-nodes", 24 << 20, "none");
    let proxy = stalling_first_nar(&upstream);
    let config = config(&[(&proxy, &*upstream.key.public)]);
    let cluster = ProcessCluster::on_loopback(NODES, &config).join_all();
    let nars = download_from_all(&cluster, &path, || {
        proxy.wait_for_held_request();
        proxy.release();
    });
    assert!(nars[0].len() > 24 << 20);
    assert!(nars.iter().all(|nar| *nar == nars[0]));
    assert_downloads(&proxy, 1);
    // The path is now stored like a pushed one: later clients get it compressed, and it verifies.
    for node in [0, NODES - 1] {
        let nix = nix(&cluster[node], &[&upstream]);
        fetch_verified(&nix, &[&path]);
    }
    assert_downloads(&proxy, 1);
}

#[test]
fn members_without_the_key_fetch_through_one_that_can_keep_the_path() {
    let (upstream, path) = upstream_with("crowd-keyless", 200_000, "none");
    let proxy = FaultProxy::clean(upstream.address());
    let cluster = ProcessCluster::on_loopback(4, &config(&[(&proxy, &*upstream.key.public)]));
    for node in 1..4 {
        cluster.admit(node, &["--write", "main", "--no-key"]);
    }
    cluster.wait_connected(&[0, 1, 2, 3]);
    for node in 1..4 {
        fetch_verified(&nix(&cluster[node], &[&upstream]), &[&path]);
    }
    assert_downloads(&proxy, 1);
}

/// If the fetching node dies, a waiting node fetches from the upstream without the client noticing.
#[test]
fn when_the_node_that_fetches_dies_another_one_does() {
    let (upstream, path) = upstream_with("crowd-death", 6 << 20, "xz");
    let proxy = stalling_first_nar(&upstream);
    let config = config(&[(&proxy, &*upstream.key.public)]);
    let mut cluster = ProcessCluster::on_loopback(2, &config).join_all();
    let order = ranked(&[cluster[0].id(), cluster[1].id()], &path);
    let [fetches, waits] = order[..] else {
        panic!("two nodes");
    };
    let nix = nix(&cluster[waits], &[&upstream]);
    thread::scope(|scope| {
        let client = scope.spawn(|| nix.realise(&[&path]));
        proxy.wait_for_held_request();
        cluster[fetches].kill();
        client.join().expect("no panic").succeeds();
    });
    nix.verify_store();
    assert_downloads(&proxy, 2);
    proxy.release();
}

/// Waiting nodes do not duplicate a download when the upstream itself is slow.
#[test]
fn a_slow_upstream_fetch_is_not_repeated() {
    const PER_SECOND: u64 = 100_000;
    let (upstream, path) = upstream_with("crowd-slow", 24 << 20, "none");
    let proxy = FaultProxy::new(upstream.address(), |head| {
        ProxyFault::Slow(PER_SECOND).when(is_nar(head))
    });
    let config = config(&[(&proxy, &*upstream.key.public)]);
    let cluster = ProcessCluster::on_loopback(3, &config).join_all();
    download_from_all(&cluster, &path, || {
        // A node that gives up on the fetcher would do so after 20 s.
        eventually("half a minute's bytes", Duration::from_mins(2), || {
            let nars = proxy.requests("/nar/");
            let passed: u64 = nars.iter().map(|exchange| exchange.response_bytes).sum();
            (passed > 30 * PER_SECOND).then_some(())
        });
        proxy.release();
    });
    assert_downloads(&proxy, 1);
}

#[test]
fn a_node_does_not_wait_for_a_member_on_a_slow_line() {
    const LEN: usize = 400_000;
    let (upstream, path) = upstream_with("crowd-slow-member", LEN, "none");
    let is_first = AtomicBool::new(true);
    let proxy = FaultProxy::new(upstream.address(), move |head| {
        ProxyFault::Slow(25_000).when(is_nar(head) && is_first.swap(false, Ordering::Relaxed))
    });
    let config = config(&[(&proxy, &*upstream.key.public)]);
    let cluster = ProcessCluster::on_loopback(2, &config).join_all();
    let waits = ranked(&[cluster[0].id(), cluster[1].id()], &path)[1];
    fetch_verified(&nix(&cluster[waits], &[&upstream]), &[&path]);
    assert_downloads(&proxy, 2);
    assert!(proxy.requests("/nar/")[0].response_bytes < LEN as u64);
}

const NODES: usize = 20;
