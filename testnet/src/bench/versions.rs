//! Compares the speed of serving and pushing with that of another build of the node.
//!
//! The speed of a shared machine drifts by more than two builds differ, and so do two processes of one
//! build. The builds therefore take many short turns, and each turn of serving has a new process.

use std::env;
use std::path::PathBuf;

use super::push::{nar_bytes, push_cost};
use super::serve::{download_speed, largest_nar, narinfo_targets};
use super::wrk::WrkLoadGenerator;
use super::{ResultRow, median, progress};
use crate::corpus::CorpusClosure;
use crate::node::TestNode;
use crate::program;

/// The figures of `nar`, `narinfo` and `push`, each at most 3 % worse than those of the other build.
pub(super) fn versions(repeat: u32) -> Vec<ResultRow> {
    let other = env::var_os("ATTIC_NODE_BENCH_AGAINST")
        .expect("no build to compare with\nhint: set ATTIC_NODE_BENCH_AGAINST to its program");
    let programs = [program::attic_node(), PathBuf::from(other)];
    let large = CorpusClosure::load("L1");
    let small = CorpusClosure::load("S");
    let gigabytes_per_path = nar_bytes(&large) as f64 / 1e9 / large.all().count() as f64;
    let wrk = WrkLoadGenerator::requesting(&narinfo_targets(&small));
    let mut pushes = PairedMeasurements(Vec::new());
    let mut serving = PairedMeasurements(Vec::new());
    for round in 1..=repeat {
        progress(&format!("both builds in turns, {round} of {repeat}"));
        let mut nodes = programs.each_ref().map(|path| TestNode::of_program(path));
        // Counting from the round, so that each path has both orders.
        for (turn, path) in (round..).zip(large.all()) {
            pushes.measure_turn(turn, &mut nodes, |node| {
                [push_cost(node, path).1 / gigabytes_per_path]
            });
        }
        for node in &nodes {
            node.push(&[&small.root]).succeeds();
        }
        for turn in 0..SERVING_TURNS {
            serving.measure_turn(turn, &mut nodes, |node| {
                node.stop();
                node.start_again();
                [warm_speed(node, &large), wrk.rate(node.address(), 1)]
            });
        }
    }
    let nar = serving.row(0, "warm NAR, one stream (zstd)", "MB/s");
    let narinfo = serving.row(1, "narinfo hits, 16 connections", "req/s");
    let push = pushes.row(0, "push of L1, CPU per GB of NAR", "s");
    vec![
        nar.at_least(0.97),
        narinfo.at_least(0.97),
        push.at_most(1.03),
    ]
}

const SERVING_TURNS: u32 = 20;

fn warm_speed(node: &TestNode, closure: &CorpusClosure) -> f64 {
    let (target, len) = largest_nar(node, closure);
    let speed = || download_speed(node.address(), &target, len);
    // The first download only warms the node up.
    speed();
    median(vec![speed(), speed(), speed()])
}

/// For each turn, the figures of this build and those of the other.
struct PairedMeasurements<const FIGURES: usize>(Vec<[[f64; FIGURES]; 2]>);

impl<const FIGURES: usize> PairedMeasurements<FIGURES> {
    /// Measures both nodes once. This build goes first in even turns.
    fn measure_turn(
        &mut self,
        turn: u32,
        nodes: &mut [TestNode; 2],
        measure: impl Fn(&mut TestNode) -> [f64; FIGURES],
    ) {
        let first = turn as usize % 2;
        let mut figures = [[0.0; FIGURES]; 2];
        for build in [first, 1 - first] {
            figures[build] = measure(&mut nodes[build]);
        }
        self.0.push(figures);
    }

    /// The means of one figure, with two standard errors of their ratio.
    fn row(&self, figure: usize, what: &str, unit: &'static str) -> ResultRow {
        let count = self.0.len() as f64;
        let mean = |of: &dyn Fn(f64, f64) -> f64| {
            let values = self
                .0
                .iter()
                .map(|[ours, theirs]| of(ours[figure], theirs[figure]));
            values.sum::<f64>() / count
        };
        let ours = mean(&|ours, _| ours);
        let theirs = mean(&|_, theirs| theirs);
        let ratio = ours / theirs;
        let variance = mean(&|ours, theirs| (ours - ratio * theirs).powi(2));
        let margin = 2.0 * (variance / (count - 1.0)).sqrt() / theirs;
        let what = format!("{what}; ratio ± {margin:.3}");
        ResultRow::new(what, ours, unit).against("other build", theirs)
    }
}
