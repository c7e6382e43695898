//! Cluster benchmarks.
//!
//! Each node runs in its own network namespace. `tc` limits the links to a rate the machine can
//! saturate, so the network is the bottleneck. Times are measured by a client reading from its own,
//! initially empty node.

use std::fs;
use std::time::Duration;

use super::{ResultRow, cpu, median, percentile_99, progress, timed};
use crate::cluster::ProcessCluster;
use crate::link::GIGABIT;
use crate::nix::random_path;
use crate::program::soon;

mod faults;
pub(super) mod sharing;
mod speed;
mod spread;

pub(super) fn cluster(repeat: u32) -> Vec<ResultRow> {
    let load = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    progress(&format!("load of the machine: {}", load.trim()));
    [
        speed::one_to_one(repeat),
        speed::four_to_one(repeat),
        faults::stalled(repeat),
        faults::black_holed(repeat),
        spread::flash_crowd(repeat),
        spread::convergence(repeat),
        spread::idle(),
        spread::join(repeat),
    ]
    .concat()
}

/// Builds `count` incompressible store paths.
#[track_caller]
fn paths(name: &str, count: usize, len: u64) -> Vec<String> {
    let path = |number| random_path(&format!("bench-{name}-{number}"), len as usize);
    (0..count).map(path).collect()
}

/// A NAR as a node offers it.
struct ServedNar {
    target: String,
    len: u64,
}

/// The NAR of a path, once a node knows of it.
#[track_caller]
fn nar(cluster: &ProcessCluster, node: usize, path: &str) -> ServedNar {
    let fields = soon("the narinfo", || {
        let response = cluster[node].narinfo("main", path);
        (response.status == 200).then(|| response.fields())
    });
    ServedNar {
        target: format!("/main/{}", fields["URL"]),
        len: fields["FileSize"].parse().expect("a size"),
    }
}

/// Seconds until a client has read a NAR from a node; `midway` is called when it has half.
#[track_caller]
fn download(cluster: &ProcessCluster, node: usize, nar: &ServedNar, midway: impl FnOnce()) -> f64 {
    let mut client = cluster[node].connect();
    let len = nar.len as usize;
    timed(|| {
        client.begin_download(&nar.target);
        client.read_body(len / 2).expect("half of the body");
        midway();
        client.read_body(len - len / 2).expect("the other half")
    })
}

/// Fetches the NARs to `nodes` and waits until they are stored.
#[track_caller]
fn spread_to(cluster: &ProcessCluster, nodes: &[usize], paths: &[String]) {
    for node in nodes {
        progress(&format!("node {node} fetches {} paths", paths.len()));
        let mut bytes = 0;
        for path in paths {
            let nar = nar(cluster, *node, path);
            download(cluster, *node, &nar, || ());
            bytes += nar.len;
        }
        cluster.wait_stored_bytes(*node, bytes);
    }
}

const TIMEOUT: Duration = Duration::from_secs(60);
const QUARTER_GIGABIT: u64 = GIGABIT / 4;
const EIGHTH_GIGABIT: u64 = GIGABIT / 8;
