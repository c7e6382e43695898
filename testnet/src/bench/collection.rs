//! Push and substitution latency during a collection in which half of every pack is garbage.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::{ResultRow, percentile_99, progress, timed};
use crate::native;
use crate::node::TestNode;
use crate::seed::TestRng;
use crate::upload::SyntheticUpload;

/// The latencies of pushes and reads, in milliseconds.
#[derive(Default)]
pub(super) struct LatencySamples {
    pushes: Vec<f64>,
    reads: Vec<f64>,
}

impl LatencySamples {
    /// The p99 of pushes and of substitutions, as multiples of those in `quiet`.
    pub(super) fn slowdown(self, quiet: LatencySamples) -> [(&'static str, f64); 2] {
        let ratio = |busy, quiet| percentile_99(busy) / percentile_99(quiet);
        [
            ("pushes", ratio(self.pushes, quiet.pushes)),
            ("substitutions", ratio(self.reads, quiet.reads)),
        ]
    }
}

/// Fills a node, removes half, and collects while clients push and read.
pub(super) fn collection() -> Vec<ResultRow> {
    let node = &TestNode::start();
    let address = node.address();
    let token = &node.token();
    let mut seed = TestRng::new(5);
    let mut live = Vec::new();
    let mut dead = Vec::new();
    for number in 0..PAIRS {
        if number % 200 == 0 {
            progress(&format!("push {} of {} paths", 2 * number, 2 * PAIRS));
        }
        for (name, paths) in [("live", &mut live), ("dead", &mut dead)] {
            let upload = SyntheticUpload::random(&mut seed, name, LEN);
            native::push(address, token, &upload).expect("a push");
            paths.push((upload.path(), upload.nar.len()));
        }
    }
    let mut remove = vec!["rm", "main"];
    remove.extend(dead.iter().map(|(path, _)| path.as_str()));
    node.run_ok(&remove);

    progress("quiet");
    let quiet = load(node, &live, || thread::sleep(QUIET));
    progress("collect");
    let mut collected = Value::Null;
    let busy = load(node, &live, || {
        collected = node.cli().json(&["gc", "--full"])
    });
    progress(&collected.to_string());
    let seconds = collected["millis"].as_f64().unwrap_or_default() / 1000.0;
    let freed = collected["freed_bytes"].as_f64().unwrap_or_default() / 1e6;
    let row = |what: &str, ours: Vec<f64>, quiet: Vec<f64>| {
        let what = format!("{what} while garbage is collected, p99 of {}", ours.len());
        let baseline = format!("in quiet, of {}", quiet.len());
        let row = ResultRow::new(what, percentile_99(ours), "ms");
        row.against(&baseline, percentile_99(quiet)).at_most(2.0)
    };
    vec![
        row("push of 256 KiB", busy.pushes, quiet.pushes),
        row("substitution of 1 MiB", busy.reads, quiet.reads),
        ResultRow::new("bytes freed meanwhile", freed, "MB"),
        ResultRow::new("in", seconds, "s"),
    ]
}

/// Pushes and reads at a steady pace for as long as `work` takes.
pub(super) fn load(
    node: &TestNode,
    live: &[(String, usize)],
    work: impl FnOnce(),
) -> LatencySamples {
    let is_over = &AtomicBool::new(false);
    let address = node.address();
    let token = &node.token();
    let pace = |mut request: Box<dyn FnMut(u64) + Send>| {
        let mut times = Vec::new();
        let mut number = 0;
        let began = Instant::now();
        while !is_over.load(Ordering::Relaxed) {
            let due = began + EACH * number;
            thread::sleep(due.saturating_duration_since(Instant::now()));
            times.push(timed(|| request(number.into())) * 1e3);
            number += 1;
        }
        times
    };
    thread::scope(|scope| {
        let pushing = scope.spawn(|| {
            // Each call pushes new paths.
            let mut seed = TestRng::new(node.usage().caches.iter().map(|cache| cache.paths).sum());
            pace(Box::new(move |_| {
                let upload = SyntheticUpload::random(&mut seed, "meanwhile", 256 << 10);
                native::push(address, token, &upload).expect("a push");
            }))
        });
        let reading = scope.spawn(|| {
            pace(Box::new(|number| {
                let (path, len) = &live[number as usize * 7 % live.len()];
                assert_eq!(node.read_complete(path).len(), *len);
            }))
        });
        work();
        is_over.store(true, Ordering::Relaxed);
        LatencySamples {
            pushes: pushing.join().expect("pushes"),
            reads: reading.join().expect("reads"),
        }
    })
}

/// Pairs of one live and one dead path.
const PAIRS: usize = 2000;
const LEN: usize = 1 << 20;
const QUIET: Duration = Duration::from_secs(20);
/// Between two requests of a client.
const EACH: Duration = Duration::from_millis(40);
