//! Measures the time, CPU time and stored size of a push.

use super::{ResultRow, cpu, medians, progress, timed};
use crate::corpus::CorpusClosure;
use crate::nix::NixClient;
use crate::node::TestNode;
use crate::proxy::FaultProxy;

/// L1 into an empty node, and again.
pub(super) fn push(repeat: u32) -> Vec<ResultRow> {
    let closure = CorpusClosure::load("L1");
    let gigabytes = nar_bytes(&closure) as f64 / 1e9;
    let mut rounds = Vec::new();
    for round in 1..=repeat {
        progress(&format!("push L1, {round} of {repeat}"));
        let node = TestNode::start();
        let (wall, cpu) = push_cost(&node, &closure.root);
        let cpu = cpu / gigabytes;
        let stored = node.pack_bytes() as f64 / 1e6;

        let again = timed(|| node.push(&[&closure.root]).succeeds());
        let proxy = FaultProxy::clean(node.address());
        node.cli_through(&proxy).push(&[&closure.root]).succeeds();
        let log = proxy.log();
        let chunks = log.iter().filter(|exchange| exchange.head.method == "PUT");
        let sent: u64 = chunks.map(|exchange| exchange.request_bytes).sum();
        rounds.push([cpu, stored, wall, again, log.len() as f64, sent as f64]);
    }
    let [cpu, stored, wall, again, requests, sent] = medians(&rounds);
    let row = |what, value, unit| ResultRow::new(format!("push of L1, {what}"), value, unit);
    vec![
        row("CPU of client and server per GB of NAR", cpu, "s").at_most(12.0),
        row("stored", stored, "MB"),
        row("NAR bytes per second", gigabytes * 1e3 / wall, "MB/s"),
        ResultRow::new("push of L1 again, wall clock", again, "s").at_most(0.5),
        ResultRow::new("push of L1 again, requests", requests, "").at_most(1.0),
        ResultRow::new("push of L1 again, chunk bytes sent", sent, "B").at_most(0.0),
    ]
}

/// Seconds that a push takes: by the clock, and of CPU in client and node together.
pub(super) fn push_cost(node: &TestNode, path: &str) -> (f64, f64) {
    let spent = || cpu::of_children() + cpu::of_process(node.pid());
    let before = spent();
    let wall = timed(|| node.push(&[path]).succeeds());
    (wall, spent() - before)
}

pub(super) fn nar_bytes(closure: &CorpusClosure) -> u64 {
    let sizes = NixClient::host().query("--size", &closure.all().collect::<Vec<_>>());
    let parse = |size: &String| size.parse::<u64>().expect("a size");
    sizes.iter().map(parse).sum()
}
