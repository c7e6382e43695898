//! Push and substitution latency during a collection in which half of every pack is garbage.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::native;
use crate::node::TestNode;
use crate::seed::Seed;
use crate::served::Served;
use crate::upload::Upload;

use super::{Against, Bound, Figure, Row, say};

/// In milliseconds.
#[derive(Default)]
struct Times {
    pushes: Vec<f64>,
    reads: Vec<f64>,
}

/// Fills a node, removes half, and collects while clients push and read.
pub(super) fn collection() -> Vec<Row> {
    let node = &TestNode::start();
    let (address, token) = (node.address(), &node.token());
    let mut seed = Seed::new(5);
    let mut live = Vec::new();
    let mut dead = Vec::new();
    for number in 0..PAIRS {
        if number % 200 == 0 {
            say(&format!("push {} of {} paths", 2 * number, 2 * PAIRS));
        }
        for (name, paths) in [("live", &mut live), ("dead", &mut dead)] {
            let upload = Upload::random(&mut seed, name, LEN);
            native::push(address, token, &upload).expect("a push");
            paths.push((upload.path(), upload.nar.len()));
        }
    }
    let mut remove = vec!["rm", "main"];
    remove.extend(dead.iter().map(|(path, _)| path.as_str()));
    node.cli().run(&remove).succeeds();

    say("quiet");
    let quiet = load(node, &live, || thread::sleep(QUIET));
    say("collect");
    let mut collected = Value::Null;
    let busy = load(node, &live, || {
        let gc = node.cli().run(&["gc", "--full", "--json"]).succeeds();
        collected = serde_json::from_str(&gc.stdout).expect("JSON");
    });
    say(&collected.to_string());
    let seconds = collected["millis"].as_f64().unwrap_or_default() / 1000.0;
    let freed = collected["freed_bytes"].as_f64().unwrap_or_default() / 1e6;
    let row = |what: &str, mut ours: Vec<f64>, mut quiet: Vec<f64>| Row {
        what: format!("{what} while garbage is collected, p99 of {}", ours.len()),
        ours: millis(p99(&mut ours)),
        against: Some(Against {
            name: format!("in quiet, of {}", quiet.len()),
            figure: millis(p99(&mut quiet)),
        }),
        wanted: Some(Bound::AtMost(1.5)),
    };
    vec![
        row("push of 256 KiB", busy.pushes, quiet.pushes),
        row("substitution of 1 MiB", busy.reads, quiet.reads),
        Row::alone("bytes freed meanwhile", freed, "MB", None),
        Row::alone("in", seconds, "s", None),
    ]
}

/// Pushes and reads at a steady pace for as long as `work` takes.
fn load(node: &TestNode, live: &[(String, usize)], work: impl FnOnce()) -> Times {
    let is_over = &AtomicBool::new(false);
    let (address, token) = (node.address(), &node.token());
    let pace = |mut request: Box<dyn FnMut(u64) + Send>| {
        let mut times = Vec::new();
        let mut number = 0;
        let began = Instant::now();
        while !is_over.load(Ordering::Relaxed) {
            let due = began + EACH * number;
            thread::sleep(due.saturating_duration_since(Instant::now()));
            let asked = Instant::now();
            request(number.into());
            times.push(asked.elapsed().as_secs_f64() * 1000.0);
            number += 1;
        }
        times
    };
    thread::scope(|scope| {
        let pushing = scope.spawn(|| {
            let mut seed = Seed::for_test("pushed meanwhile");
            pace(Box::new(move |_| {
                let upload = Upload::random(&mut seed, "meanwhile", 256 << 10);
                native::push(address, token, &upload).expect("a push");
            }))
        });
        let reading = scope.spawn(|| {
            pace(Box::new(|number| {
                let (path, len) = &live[number as usize * 7 % live.len()];
                match node.read(path) {
                    Served::Whole(nar) => assert_eq!(nar.len(), *len),
                    other => panic!("{path}: {other:?}"),
                }
            }))
        });
        work();
        is_over.store(true, Ordering::Relaxed);
        Times {
            pushes: pushing.join().expect("pushes"),
            reads: reading.join().expect("reads"),
        }
    })
}

fn p99(times: &mut [f64]) -> f64 {
    times.sort_unstable_by(f64::total_cmp);
    let place = times.len() * 99 / 100;
    times.get(place).copied().unwrap_or_default()
}

fn millis(value: f64) -> Figure {
    Figure { value, unit: "ms" }
}

/// Pairs of one live and one dead path.
const PAIRS: usize = 2000;
const LEN: usize = 1 << 20;
const QUIET: Duration = Duration::from_secs(20);
/// Between two requests of a client.
const EACH: Duration = Duration::from_millis(40);
