//! Measures how a node scales: runs the same steps with many small paths, and with a tenth of them.

use std::thread::sleep;
use std::time::{Duration, Instant};

use super::wrk::WrkLoadGenerator;
use super::{ResultRow, collection, mib, progress, timed};
use crate::cluster::ProcessCluster;
use crate::node::TestNode;
use crate::program::{eventually, use_long_timeout};
use crate::sys::{env_number, hash_part, temp_dir};

mod generate;

pub(super) fn scale() -> Vec<ResultRow> {
    let count = env_number("ATTIC_NODE_BENCH_PATHS", 1_000_000) as usize;
    use_long_timeout();
    let small = measure(count / 10);
    let large = measure(count);
    let compare = |(small, large): (ScaleMeasurement, ScaleMeasurement)| {
        let row = ResultRow::new(
            format!("{}, {count} paths", large.what),
            large.value,
            large.unit,
        );
        let against_tenth = |row: ResultRow| row.against("with a tenth", small.value);
        match large.goal {
            ScalingGoal::AtMost(bound) => row.at_most(bound),
            ScalingGoal::AtLeast(bound) => row.at_least(bound),
            ScalingGoal::Linear => against_tenth(row).at_most(12.0),
            ScalingGoal::RateOfTenth => against_tenth(row).at_least(1.0 / 1.5),
        }
    };
    small.0.into_iter().zip(large.0).map(compare).collect()
}

struct ScaleMeasurement {
    what: String,
    value: f64,
    unit: &'static str,
    goal: ScalingGoal,
}

#[derive(Clone, Copy)]
enum ScalingGoal {
    AtMost(f64),
    AtLeast(f64),
    Linear,
    RateOfTenth,
}

#[derive(Default)]
struct ScaleMeasurements(Vec<ScaleMeasurement>);

impl ScaleMeasurements {
    fn add(&mut self, what: &str, value: f64, unit: &'static str, goal: ScalingGoal) {
        progress(&format!("{what}: {value:.2} {unit}"));
        let what = what.to_owned();
        self.0.push(ScaleMeasurement {
            what,
            value,
            unit,
            goal,
        });
    }

    fn time<T>(&mut self, what: &str, goal: ScalingGoal, work: impl FnOnce() -> T) {
        self.add(what, timed(work), "s", goal);
    }

    fn peak(&mut self, what: &str, node: &TestNode) {
        self.add(
            what,
            mib(node.rss_peak()),
            "MiB",
            ScalingGoal::AtMost(600.0),
        );
    }
}

fn measure(count: usize) -> ScaleMeasurements {
    let mut figures = ScaleMeasurements::default();
    let mut cluster = ProcessCluster::on_loopback(2, "");
    let samples = import(&mut figures, &cluster[0], count);
    cluster[0].stop();
    figures.time("start", ScalingGoal::AtMost(3.0), || {
        cluster[0].start_again()
    });
    measure_single_node(&mut figures, &cluster[0], &samples);
    announce(&mut figures, &cluster, count);
    copy(&mut figures, &mut cluster, count, &samples);
    let remove = ["rm", "main", "--closure", &samples[samples.len() - 1]];
    figures.time("rm --closure in a cluster", QUICK, || {
        cluster[0].run_ok(&remove)
    });
    figures.time("status in a cluster", QUICK, || {
        cluster[0].run_ok(&["status"])
    });
    figures
}

fn import(figures: &mut ScaleMeasurements, node: &TestNode, count: usize) -> Vec<String> {
    progress(&format!("write {count} paths"));
    let source = temp_dir();
    let samples = generate::write_cache(source.path(), count);
    let from = source.path().display().to_string();
    let mut peak = 0;
    figures.time("import", ScalingGoal::Linear, || {
        let running = node.cli().start(&["import", "nix-cache", &from]);
        let (outcome, bytes) = running.wait_measuring_memory();
        peak = bytes;
        outcome.succeeds()
    });
    figures.add(
        "memory of the command line",
        mib(peak),
        "MiB",
        ScalingGoal::AtMost(200.0),
    );
    figures.peak("memory of the node, importing", node);
    samples
}

fn measure_single_node(figures: &mut ScaleMeasurements, node: &TestNode, samples: &[String]) {
    let last = samples[samples.len() - 1].as_str();
    let dry_run = ["rm", "main", "--closure", "--dry-run", last];
    figures.time("ls of one path", QUICK, || {
        node.run_ok(&["ls", "main", last])
    });
    figures.time("du", QUICK, || node.run_ok(&["du"]));
    figures.time("rm --closure --dry-run", QUICK, || node.run_ok(&dry_run));
    let target = |path: &String| format!("/main/{}.narinfo", hash_part(path));
    let targets: Vec<_> = samples.iter().map(target).collect();
    let rate = WrkLoadGenerator::requesting(&targets).rate(node.address(), 3);
    figures.add("narinfo hits", rate, "req/s", ScalingGoal::RateOfTenth);
    let search = || {
        node.api("caches/main/search?q=nothing", None)
            .assert_accepted()
    };
    figures.time("search", ScalingGoal::Linear, search);
    figures.time("gc", ScalingGoal::Linear, || node.run_ok(&["gc"]));
    figures.time("verify", ScalingGoal::Linear, || node.run_ok(&["verify"]));
    figures.time("status", QUICK, || node.run_ok(&["status"]));
    figures.peak("memory of the node, alone", node);
}

fn announce(figures: &mut ScaleMeasurements, cluster: &ProcessCluster, count: usize) {
    let node = &cluster[0];
    figures.time("first invite", QUICK, || node.run_ok(&["invite"]));
    figures.time("announcing", ScalingGoal::Linear, || {
        wait_up_to_two_hours("the announcements", || {
            node.cluster_metric("path_records") >= count as f64
        });
    });
    let log = node.cluster_metric("log_size_bytes") / count as f64;
    figures.add("log for each path", log, "B", ScalingGoal::AtMost(600.0));
}

/// Clients are served during the first part, and then both nodes restart.
fn copy(
    figures: &mut ScaleMeasurements,
    cluster: &mut ProcessCluster,
    count: usize,
    samples: &[String],
) {
    let readable: Vec<_> = samples
        .iter()
        .map(|path| (path.clone(), cluster[0].read_complete(path).len()))
        .collect();
    let load = || collection::load(&cluster[0], &readable, || sleep(LOADED_FOR));
    let copies = |node: &TestNode| {
        node.usage()
            .caches
            .iter()
            .map(|cache| cache.paths)
            .sum::<u64>()
    };
    let quiet = load();
    let begun = Instant::now();
    cluster.admit(1, &[]);
    figures.time("first copy", ScalingGoal::AtMost(10.0), || {
        wait_up_to_two_hours("the first copy", || copies(&cluster[1]) > 0);
    });
    for (what, ratio) in load().slowdown(quiet) {
        figures.add(
            &format!("{what} while copying, p99"),
            ratio,
            "times",
            ScalingGoal::AtMost(2.0),
        );
    }
    figures.peak("memory of the sender, announcing", &cluster[0]);
    for node in 0..2 {
        cluster[node].stop();
        cluster[node].start_again();
    }
    wait_up_to_two_hours("all copies", || copies(&cluster[1]) >= copies(&cluster[0]));
    let rate = count as f64 / begun.elapsed().as_secs_f64();
    figures.add(
        "second copies",
        rate,
        "paths/s",
        ScalingGoal::AtLeast(1000.0),
    );
    figures.peak("memory of the sender, copying", &cluster[0]);
    figures.peak("memory of the receiver", &cluster[1]);
}

fn wait_up_to_two_hours(what: &str, mut condition: impl FnMut() -> bool) {
    eventually(what, Duration::from_hours(2), || {
        sleep(Duration::from_millis(200));
        condition().then_some(())
    });
}

const QUICK: ScalingGoal = ScalingGoal::AtMost(0.3);
const LOADED_FOR: Duration = Duration::from_secs(10);
