//! The metrics of `watch-store`, written to a file for node_exporter's textfile collector.
//!
//! The node's `/metrics` is unsuitable: it is public, so it must not name caches, and it is
//! unavailable while the node is down.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use attic_store::atomic_file::{DEFAULT_MODE, replace_unsynced};
use attic_store::cache_name::CacheName;

use crate::ui::Ui;

pub(super) struct MetricsFileWriter {
    file: PathBuf,
    cache: CacheName,
    ui: Ui,
    due_at: Instant,
    failed: bool,
}

/// A watcher's state. Times are Unix seconds.
pub(super) struct WatcherStatus {
    pub(super) now: u64,
    /// All paths added before this time have been pushed or dropped.
    pub(super) pushed_until: u64,
    /// Paths that are not pushed yet.
    pub(super) waiting: usize,
}

impl MetricsFileWriter {
    /// The first write is due immediately.
    pub(super) fn new(file: PathBuf, cache: CacheName, ui: Ui) -> Self {
        Self {
            file,
            cache,
            ui,
            due_at: Instant::now(),
            failed: false,
        }
    }

    pub(super) fn is_due(&self) -> bool {
        Instant::now() >= self.due_at
    }

    /// Writes the file. Consecutive failures warn only once, as a disk may be full for a while.
    pub(super) fn write(&mut self, status: &WatcherStatus) {
        let written = replace_unsynced(&self.file, metrics_text(&self.cache, status), DEFAULT_MODE);
        if let Err(error) = &written
            && !self.failed
        {
            let file = self.file.display();
            self.ui.warn(format_args!("write {file}: {error}"));
        }
        self.failed = written.is_err();
        self.due_at = Instant::now() + WRITE_INTERVAL;
    }
}

/// **Source**: Prometheus' text format 0.0.4, which is all that the collector reads.
fn metrics_text(cache: &CacheName, status: &WatcherStatus) -> String {
    let gauges = [
        (
            "last_seen_timestamp_seconds",
            "When the watcher wrote this",
            status.now,
        ),
        (
            "pushed_until_timestamp_seconds",
            "Until when all new paths have been pushed",
            status.pushed_until,
        ),
        (
            "waiting_paths",
            "New paths that are not pushed yet",
            status.waiting as u64,
        ),
    ];
    let lines = gauges.map(|(name, help, value)| {
        let name = format!("attic_node_watcher_{name}");
        format!("# HELP {name} {help}\n# TYPE {name} gauge\n{name}{{cache=\"{cache}\"}} {value}\n")
    });
    lines.concat()
}

/// A typical Prometheus scrape interval.
const WRITE_INTERVAL: Duration = Duration::from_secs(15);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_use_the_textfile_format() {
        let status = WatcherStatus {
            now: 1_789_000_015,
            pushed_until: 1_789_000_000,
            waiting: 2,
        };
        let expected = "\
# HELP attic_node_watcher_last_seen_timestamp_seconds When the watcher wrote this
# TYPE attic_node_watcher_last_seen_timestamp_seconds gauge
attic_node_watcher_last_seen_timestamp_seconds{cache=\"main\"} 1789000015
# HELP attic_node_watcher_pushed_until_timestamp_seconds Until when all new paths have been pushed
# TYPE attic_node_watcher_pushed_until_timestamp_seconds gauge
attic_node_watcher_pushed_until_timestamp_seconds{cache=\"main\"} 1789000000
# HELP attic_node_watcher_waiting_paths New paths that are not pushed yet
# TYPE attic_node_watcher_waiting_paths gauge
attic_node_watcher_waiting_paths{cache=\"main\"} 2
";
        assert_eq!(metrics_text(&"main".parse().unwrap(), &status), expected);
    }
}
