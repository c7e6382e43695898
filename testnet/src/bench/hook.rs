//! Row P9: how long a build waits for the post-build hook.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::process::{Command, Stdio};
use std::time::Instant;

use tempfile::TempDir;

use crate::program::attic_node;

use super::{Bound, Row, median, percentile_99, say};

/// Calls the hook as Nix does: as root, where the queue is another user's.
pub(super) fn hook() -> Vec<Row> {
    say(&format!("call the hook {RUNS} times"));
    let dir = TempDir::new().expect("make a directory");
    fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).expect("open the directory");
    let data = dir.path().join("data");
    fs::create_dir(&data).expect("make a directory");
    chown(&data, Some(NOBODY), Some(NOBODY)).expect("give it away, as root");
    let queue = data.join("queue");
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
    let wanted = Some(Bound::AtMost(20.0));
    vec![
        Row::alone(
            "the post-build hook returns after: median",
            median(millis.clone()),
            "ms",
            wanted,
        ),
        Row::alone("… p99", percentile_99(millis), "ms", wanted),
    ]
}

const RUNS: usize = 200;
/// The user that owns nothing else.
const NOBODY: u32 = 65_534;
