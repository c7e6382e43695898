//! Measures the throughput of transfers between nodes.

use serde_json::Value;

use super::{
    GIGABIT, QUARTER_GIGABIT, ResultRow, cpu, download, median, nar, paths, progress, spread_to,
};
use crate::bench::medians;
use crate::cluster::{ONE_COPY, ProcessCluster};
use crate::program::{self, soon};

/// A NAR from one peer over a gigabit link, compared with raw TCP.
pub(super) fn one_to_one(repeat: u32) -> Vec<ResultRow> {
    const LEN: u64 = 256 << 20;
    let mut cluster = ProcessCluster::joined_with_config(2, ONE_COPY);
    progress("push to one node of two");
    // The first transfer primes the nodes' bandwidth estimates.
    let paths = paths("one-to-one", repeat as usize + 1, LEN);
    cluster[0].push(&paths).succeeds();
    (0..2).for_each(|host| cluster.network().limit(host, Some(GIGABIT)));

    let mut rounds = Vec::new();
    for path in &paths {
        let nar = nar(&cluster, 1, path);
        let before = [0, 1].map(|node| cpu::of_process(cluster[node].pid()));
        let ours = nar.len as f64 / download(&cluster, 1, &nar, || ()) / 1e6;
        let gib = nar.len as f64 / (1u64 << 30) as f64;
        let cpu = [0, 1].map(|node| (cpu::of_process(cluster[node].pid()) - before[node]) / gib);
        let tcp = iperf(&mut cluster, 0, 1);
        progress(&format!("{ours:.0} MB/s, iperf3 {tcp:.0} MB/s"));
        rounds.push([ours, tcp, cpu[0], cpu[1]]);
    }
    let [ours, tcp, sender, receiver] = medians(&rounds[1..]);
    let speed = ResultRow::new("NAR from one peer, link of 1 Gbit/s", ours, "MB/s");
    vec![
        speed.against("iperf3", tcp).at_least(0.5),
        ResultRow::new("… CPU of the sending node, per GiB", sender, "s"),
        ResultRow::new("… CPU of the receiving node, per GiB", receiver, "s"),
    ]
}

/// A NAR from four peers, each with an uplink of a quarter of a gigabit.
pub(super) fn four_to_one(repeat: u32) -> Vec<ResultRow> {
    const LEN: u64 = 128 << 20;
    let mut cluster = ProcessCluster::joined_with_config(5, ONE_COPY);
    progress("push to one node of five");
    let paths = paths("four-to-one", repeat as usize + 1, LEN);
    cluster[0].push(&paths).succeeds();
    spread_to(&cluster, &[1, 2, 3], &paths);
    (0..4).for_each(|host| cluster.network().limit(host, Some(QUARTER_GIGABIT)));
    let speed = |path: &String| {
        let nar = nar(&cluster, 4, path);
        let speed = nar.len as f64 / download(&cluster, 4, &nar, || ()) / 1e6;
        progress(&format!("{speed:.0} MB/s"));
        speed
    };
    let mut speeds: Vec<f64> = paths.iter().map(speed).collect();
    speeds.remove(0);
    let sum = 4.0 * QUARTER_GIGABIT as f64 / 1e6;
    let what = "NAR from four peers, uplinks of 250 Mbit/s";
    let speed = ResultRow::new(what, median(speeds), "MB/s");
    vec![speed.against("the sum of uplinks", sum).at_least(0.9)]
}

/// Megabytes per second that iperf3 moves from one host to another.
fn iperf(cluster: &mut ProcessCluster, from: usize, to: usize) -> f64 {
    let network = cluster.network();
    let mut server = network.netns(to).command("iperf3");
    let server = program::start(server.args(["--server", "--one-off"]));
    let address = network.address(to).to_string();
    let bits = soon("iperf3 to serve", || {
        let mut client = network.netns(from).command("iperf3");
        client.args(["--client", &address, "--json", "--time", "3"]);
        let outcome = program::run(&mut client);
        // iperf3 exits with 0 even if it reached no server.
        let result: Value = serde_json::from_str(&outcome.stdout).ok()?;
        result["end"]["sum_received"]["bits_per_second"].as_f64()
    });
    server.wait().succeeds();
    bits / 8e6
}
