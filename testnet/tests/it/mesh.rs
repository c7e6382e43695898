//! Clusters of real nodes, each on a host of its own, and real Nix beside them.

mod crowd;
mod damage;
mod discovery;
mod join;
mod keys;
mod last_copies;
mod losses;
mod names;
mod partition;
mod private;
mod remove;
mod renewal;
mod retention;
mod revoke;
mod sites;
mod substitute;
mod tickets;
mod villain;
mod visible;

use std::time::{Duration, Instant};

use testnet::cluster::Cluster;
use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::program::eventually;
use testnet::served::{Served, hash_part};

/// A host store path with `len` incompressible bytes. It is built rather than added, so Nix
/// requires a signature.
#[track_caller]
fn path(name: &str, len: usize) -> String {
    let built = format!("run \"{name}\" ''head -c {len} /dev/urandom > $out''");
    NixClient::host().build(&built).remove(0)
}

/// Status of a narinfo request for a path.
#[track_caller]
fn status(node: &TestNode, path: &str) -> u16 {
    let target = format!("/main/{}.narinfo", hash_part(path));
    node.get(&target).expect("the node answers").status
}

/// Waits until each of `nodes` answers `wanted` for a path.
#[track_caller]
fn all_answer(cluster: &Cluster, nodes: &[usize], path: &str, wanted: u16) {
    for node in nodes {
        let what = format!("node {node} to answer {wanted} for {path}");
        eventually(&what, SPREAD_MAX, || {
            (status(&cluster[*node], path) == wanted).then_some(())
        });
    }
}

/// Asserts that each of `nodes` keeps returning `wanted` for a path for `LASTING`.
#[track_caller]
fn all_keep_answering(cluster: &Cluster, nodes: &[usize], path: &str, wanted: u16) {
    let start = Instant::now();
    while start.elapsed() < LASTING {
        for node in nodes {
            assert_eq!(status(&cluster[*node], path), wanted, "node {node}, {path}");
        }
    }
}

/// Fetches paths from a node into an empty Nix store on its host, and verifies them.
#[track_caller]
fn realise(cluster: &Cluster, node: usize, paths: &[&str]) {
    let nix = cluster.nix(node, "main");
    let args = [&["--realise"], paths].concat();
    nix.run("nix-store", &args).succeeds();
    nix.verify_store();
    assert!(paths.iter().all(|path| nix.has(path)), "node {node}");
}

/// Reads a path from a node and makes sure that it came whole.
#[track_caller]
fn read_whole(cluster: &Cluster, node: usize, path: &str) -> Vec<u8> {
    match cluster[node].read(path) {
        Served::Whole(nar) => nar,
        other => panic!("node {node}: {other:?} for {path}"),
    }
}

/// Waits until a node holds at least `bytes` bytes of NARs.
#[track_caller]
fn wait_held(cluster: &Cluster, node: usize, bytes: u64) {
    let what = format!("node {node} to hold {bytes} bytes");
    eventually(&what, SPREAD_MAX, || {
        let caches = cluster[node].usage().caches;
        let held: u64 = caches.iter().map(|cache| cache.file_bytes).sum();
        (held >= bytes).then_some(())
    });
}

/// Chunk bytes that a node sent to and received from peers.
#[track_caller]
fn moved(cluster: &Cluster, node: usize) -> (u64, u64) {
    let number = |name| cluster[node].metric(name).expect("a number") as u64;
    let sent = number("attic_node_mesh_bulk_sent_bytes");
    (sent, number("attic_node_mesh_bulk_received_bytes"))
}

/// Timeout for a change to reach a node. Speed here depends on machine load, so the simulator
/// checks it instead.
const SPREAD_MAX: Duration = Duration::from_secs(60);
/// Several gossip rounds: long enough to catch a change being wrongly reverted.
const LASTING: Duration = Duration::from_secs(3);
