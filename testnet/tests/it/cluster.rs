//! Clusters of real nodes, each on a host of its own, and real Nix beside them.

mod addresses;
mod admins;
mod backup;
pub(crate) mod claims;
mod clones;
mod commands;
mod congestion_control;
mod damage;
mod debug_links;
mod declared;
mod join;
mod keeping;
mod keyless;
mod keys;
mod names;
mod outages;
mod own_builds;
mod partition;
mod people;
mod pins;
mod pushers;
mod revoke;
mod slow_disk;
mod start;
mod stop;
mod substitute;
mod team_caches;
mod tickets;
mod verdicts;
mod visible;

mod long {
    mod adversary;
    mod copies;
    mod crowd;
    mod discovery;
    mod ended_jobs;
    mod far_holder;
    mod large;
    mod last_copies;
    mod losses;
    mod own_builds;
    mod private;
    mod public;
    mod remove;
    mod renewal;
    mod retention;
    mod returns;
    mod sites;
    mod sleep;
    mod slow_join;
    mod slow_line;
    mod substitute;
}

use std::time::{Duration, Instant};

use testnet::cluster::ProcessCluster;
use testnet::nix::random_path;
use testnet::node::TestNode;
use testnet::program::until;

use crate::support::{fetch_verified, narinfo_status};

/// Waits until each of `nodes` answers `expected` for a path.
#[track_caller]
fn wait_all_return(cluster: &ProcessCluster, nodes: &[usize], path: &str, expected: u16) {
    for node in nodes {
        let what = format!("node {node} to answer {expected} for {path}");
        until(&what, || narinfo_status(&cluster[*node], path) == expected);
    }
}

/// Asserts that each of `nodes` keeps returning `expected` for a path for `LASTING`.
#[track_caller]
fn assert_all_keep_returning(cluster: &ProcessCluster, nodes: &[usize], path: &str, expected: u16) {
    let start = Instant::now();
    while start.elapsed() < LASTING {
        for node in nodes {
            assert_eq!(
                narinfo_status(&cluster[*node], path),
                expected,
                "node {node}, {path}"
            );
        }
    }
}

/// Fetches paths from a node into an empty Nix store on its host, and verifies them.
#[track_caller]
fn realise(cluster: &ProcessCluster, node: usize, paths: &[&str]) {
    let nix = cluster.nix(node, "main");
    fetch_verified(&nix, paths);
    assert!(paths.iter().all(|path| nix.has(path)), "node {node}");
}

/// Pushes a new path of `len` bytes to one node, and waits until each of `others` serves it.
#[track_caller]
fn push_and_spread(
    cluster: &ProcessCluster,
    node: usize,
    others: &[usize],
    name: &str,
    len: usize,
) -> String {
    let path = random_path(name, len);
    cluster[node].push(&[&path]).succeeds();
    wait_all_return(cluster, others, &path, 200);
    path
}

/// Queues a new path on a node, as its hook does after a build.
#[track_caller]
fn queue_build(node: &TestNode, name: &str) -> String {
    let path = random_path(name, 1000);
    node.user_with(&[("OUT_PATHS", &path)]).run_ok(&["hook"]);
    path
}

/// Chunk bytes that a node sent to and received from peers.
#[track_caller]
fn chunk_traffic(cluster: &ProcessCluster, node: usize) -> (u64, u64) {
    let bytes = |name| cluster[node].cluster_metric(name) as u64;
    (bytes("bulk_sent_bytes"), bytes("bulk_received_bytes"))
}

/// Timeout for a change to reach a node. Speed here depends on machine load, so the simulator
/// checks it instead.
const SPREAD_MAX: Duration = Duration::from_secs(60);
/// Several gossip rounds: long enough to catch a change being wrongly reverted.
const LASTING: Duration = Duration::from_secs(3);
