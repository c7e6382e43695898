//! How long a build waits for the post-build hook.

use std::fs;
use std::process::{Command, Stdio};
use std::time::Instant;

use super::{Row, median, percentile_99, progress};
use crate::program::attic_node;
use crate::sys::{dir_of_nobody, temp_dir};

/// Calls the hook as Nix does: as root, where the queue is another user's.
pub(super) fn hook() -> Vec<Row> {
    progress(&format!("call the hook {RUNS} times"));
    let dir = temp_dir();
    let queue = dir_of_nobody(dir.path(), "data").join("queue");
    let program = attic_node();
    let paths = ["out", "dev", "doc"].map(|name| format!("/nix/store/{}-{name}", "0".repeat(32)));
    let call = || {
        let mut hook = Command::new(&program);
        hook.args(["hook", "--queue"]).arg(&queue);
        hook.env("OUT_PATHS", paths.join(" ")).stdin(Stdio::null());
        let started = Instant::now();
        let output = hook.output().expect("run the hook");
        let millis = started.elapsed().as_secs_f64() * 1000.0;
        // The hook always exits with 0, so check stderr.
        assert!(output.stderr.is_empty(), "{output:?}");
        millis
    };
    // Warm the page cache, as running after every build would.
    call();
    let millis: Vec<f64> = (0..RUNS).map(|_| call()).collect();
    let queued = fs::read_to_string(queue.join("incoming")).expect("read the queue");
    let records = queued.lines().filter(|line| !line.is_empty()).count();
    assert_eq!(records, (RUNS + 1) * paths.len());
    let usual = median(millis.clone());
    vec![
        Row::new("the post-build hook returns after: median", usual, "ms").at_most(20.0),
        Row::new("… p99", percentile_99(millis), "ms").at_most(20.0),
    ]
}

const RUNS: usize = 200;
