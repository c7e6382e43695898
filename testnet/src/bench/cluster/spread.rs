//! Measures how fast records, NARs and new members propagate through a cluster, and its idle traffic.

use std::time::{Duration, Instant};
use std::{fs, thread};

use super::{
    EIGHTH_GIGABIT, ResultRow, TIMEOUT, download, median, nar, paths, percentile_99, progress,
};
use crate::bench::medians;
use crate::cluster::{ONE_COPY, ProcessCluster};
use crate::http::{Connection, Request, Response};
use crate::nix::random_path;
use crate::sys::in_parallel;

/// Seven nodes fetch the same NAR from one holder at once.
pub(super) fn flash_crowd(repeat: u32) -> Vec<ResultRow> {
    const LEN: u64 = 32 << 20;
    let mut cluster = ProcessCluster::joined_with_config(NODES, ONE_COPY);
    progress("push to one node of eight");
    let paths = paths("flash-crowd", repeat as usize, LEN);
    cluster[0].push(&paths).succeeds();
    (0..NODES).for_each(|host| cluster.network().limit(host, Some(EIGHTH_GIGABIT)));
    let mut rounds = Vec::new();
    for path in &paths {
        let nars: Vec<_> = (1..NODES).map(|node| nar(&cluster, node, path)).collect();
        let before = cluster[0].cluster_metric("bulk_sent_bytes");
        let times = in_parallel(1..NODES, |node| {
            download(&cluster, node, &nars[node - 1], || ())
        });
        let sent = cluster[0].cluster_metric("bulk_sent_bytes") - before;
        let ideal = nars[0].len as f64 / EIGHTH_GIGABIT as f64;
        let copies = sent / nars[0].len as f64;
        let slowest = percentile_99(times.clone());
        progress(&format!(
            "{copies:.2} copies, the last after {slowest:.2} s of {ideal:.2} s"
        ));
        rounds.push([ideal, median(times), slowest, copies]);
    }
    let [ideal, middle, slowest, copies] = medians(&rounds);
    let what = "seven nodes fetch one NAR at once, links of 125 Mbit/s, the median of them";
    let row = |what, seconds| ResultRow::new(what, seconds, "s").against("the link alone", ideal);
    vec![
        row(what, middle).at_most(1.3),
        row("… the last of them", slowest).at_most(2.0),
        ResultRow::new("… copies that the holder sent", copies, "").at_most(3.0),
    ]
}

/// How soon all directories have a path that was pushed to one node.
pub(super) fn convergence(repeat: u32) -> Vec<ResultRow> {
    let cluster = ProcessCluster::joined_with_config(NODES, ONE_COPY);
    let paths = paths("convergence", repeat as usize * 7, 1000);
    progress("push paths to one node of eight, one by one");
    let mut delays = Vec::new();
    let metrics = Request::get("/metrics");
    for (known, path) in (1..).zip(&paths) {
        let times = in_parallel(0..NODES, |node| {
            if node == 0 {
                cluster[0].push(&[path]).succeeds();
            } else {
                poll(&mut cluster[node].connect(), &metrics, |response| {
                    response.metric("attic_node_mesh_path_records") >= Some(f64::from(known))
                });
            }
            Instant::now()
        });
        // The record may arrive before `push` exits.
        let since = |time: &Instant| time.saturating_duration_since(times[0]).as_secs_f64() * 1e3;
        delays.extend(times[1..].iter().map(since));
    }
    let what = "after a push to one of eight nodes its path is in the directory of another (p99)";
    vec![
        ResultRow::new(what, percentile_99(delays.clone()), "ms").at_most(100.0),
        ResultRow::new("… (median)", median(delays), "ms"),
    ]
}

/// Repeats a request at a steady pace until its response is as wanted.
fn poll(client: &mut Connection, request: &Request, is_expected: impl Fn(Response) -> bool) {
    let started = Instant::now();
    while !is_expected(client.send(request).expect("an answer")) {
        assert!(started.elapsed() < TIMEOUT, "timed out: {request:?}");
        thread::sleep(LOOK_EVERY);
    }
}

/// Background traffic of eight idle nodes.
pub(super) fn idle() -> Vec<ResultRow> {
    let cluster = ProcessCluster::joined(NODES);
    progress("leave eight nodes alone");
    thread::sleep(SETTLE);
    let moved = || -> [u64; NODES] { std::array::from_fn(|node| interface_bytes(&cluster, node)) };
    let before = moved();
    let started = Instant::now();
    thread::sleep(IDLE);
    let seconds = started.elapsed().as_secs_f64();
    let rates = moved()
        .into_iter()
        .zip(before)
        .map(|(after, before)| (after - before) as f64 / seconds);
    let what = "eight idle nodes, sent and received by each, with all headers (median)";
    vec![ResultRow::new(what, median(rates.collect()), "B/s").at_most(2000.0)]
}

/// Bytes that the interface of a node's host has sent and received.
fn interface_bytes(cluster: &ProcessCluster, node: usize) -> u64 {
    let read = || fs::read_to_string("/proc/thread-self/net/dev").expect("counters");
    let text = cluster[node].netns().enter(read);
    let mut lines = text.lines();
    let counters: Vec<u64> = lines
        .find_map(|line| line.trim().strip_prefix("eth0:"))
        .expect("an interface")
        .split_whitespace()
        .filter_map(|word| word.parse().ok())
        .collect();
    counters[0] + counters[8]
}

/// From `attic-node join` on a running node until it serves what the cluster has.
pub(super) fn join(repeat: u32) -> Vec<ResultRow> {
    let mut cluster = ProcessCluster::joined_with_config(3, ONE_COPY);
    let path = random_path("bench-join", 1000);
    cluster[0].push(&[&path]).succeeds();
    let ticket = cluster.invite(0, &["--uses", "100"]);
    let mut times = Vec::new();
    for _ in 0..repeat * 2 {
        let node = cluster.add();
        let request = Request::narinfo("main", &path);
        let started = Instant::now();
        let joining = cluster[node].cli().start(&["join", &ticket]);
        let mut client = cluster[node].connect();
        poll(&mut client, &request, |response| response.status == 200);
        let hit = started.elapsed().as_secs_f64();
        joining.wait().succeeds();
        progress(&format!("served after {hit:.3} s"));
        times.push(hit);
    }
    let what = "from `join` to the first narinfo from a peer, with the start of the program";
    vec![ResultRow::new(what, median(times), "s").at_most(1.0)]
}

const NODES: usize = 8;
/// Polling interval: short relative to the measured times, long relative to one poll.
const LOOK_EVERY: Duration = Duration::from_millis(3);
/// Time for join traffic to die down.
const SETTLE: Duration = Duration::from_secs(20);
const IDLE: Duration = Duration::from_secs(30);
