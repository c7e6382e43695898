//! Push progress: a bar per path on a terminal, a line per path elsewhere, or JSON.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use attic_store::store_path::StorePath;
use indicatif::{ProgressBar, ProgressState, ProgressStyle};
use serde_json::json;

use crate::format::bytes;
use crate::push::{Event, Observer};
use crate::ui::{Ui, Waiting};

/// Lines on stderr, and bars above them on a terminal.
#[derive(Debug)]
pub(crate) struct Bars {
    ui: Ui,
    shown: Mutex<BTreeMap<StorePath, ProgressBar>>,
    /// Whether failures are listed at the end, and not as they come.
    lists_failures: bool,
}

impl Bars {
    pub(crate) fn new(ui: Ui, lists_failures: bool) -> Bars {
        Bars {
            ui,
            shown: Mutex::default(),
            lists_failures,
        }
    }

    fn shown(&self) -> MutexGuard<'_, BTreeMap<StorePath, ProgressBar>> {
        self.shown.lock().expect("no panic under this lock")
    }

    fn start(&self, path: &StorePath, nar_size: u64) {
        let mut shown = self.shown();
        if !self.ui.is_terminal() || shown.len() == BARS_MAX || shown.contains_key(path) {
            return;
        }
        let bar = ProgressBar::new(nar_size).with_style(style());
        let bar = self.ui.bars.add(bar);
        bar.set_message(path.name().to_owned());
        shown.insert(path.clone(), bar);
    }

    fn advance(&self, path: &StorePath, bytes: u64) {
        if let Some(bar) = self.shown().get(path) {
            bar.set_position(bytes);
        }
    }

    fn fail(&self, name: &str, reason: &str) {
        if !self.lists_failures {
            self.ui.note(format_args!("❌ {name}: {reason}"));
        }
    }

    /// Removes a path's bar.
    fn end(&self, path: &StorePath) {
        let bar = self.shown().remove(path);
        if let Some(bar) = bar {
            bar.finish_and_clear();
            self.ui.bars.remove(&bar);
        }
    }
}

impl Observer for Bars {
    fn event(&self, event: &Event<'_>) {
        match *event {
            Event::Started(info) => self.start(&info.path, info.nar_size),
            Event::Advanced(path, bytes) => self.advance(path, bytes),
            Event::Pushed(info, sent_bytes, elapsed) => {
                self.end(&info.path);
                let line = pushed_line(&info.path, info.nar_size, sent_bytes, elapsed);
                self.ui.note(line);
            }
            // Counted in the summary line.
            Event::Cached(_) | Event::Upstream(..) => {}
            Event::Excluded(info, reason) => {
                self.ui.note(format_args!("excluded: {}: {reason}", info.path));
            }
            Event::Unannounced(path) => self.ui.warn(format_args!(
                "{path} has too many references to announce to the cluster: only this node \
                 serves it"
            )),
            Event::Refused(path, file) => self.ui.warn(format_args!(
                "Nix 2.34.7 and later cannot fetch {path}: {} is 64 levels deep, or its name is longer than 255 bytes",
                file.display()
            )),
            Event::Failed(path, reason) => {
                self.end(path);
                self.fail(&path.to_string(), reason);
            }
            Event::Unusable(argument, reason) => self.fail(argument, reason),
            Event::ObjectFailed(object, reason) => {
                self.ui.warn(format_args!("not pushed: {object}: {reason}"));
            }
        }
    }
}

/// Prints one JSON object per line to stdout as paths finish.
#[derive(Debug)]
pub(crate) struct JsonLines(pub Ui);

impl Observer for JsonLines {
    /// A closed stdout does not stop the push.
    fn event(&self, event: &Event<'_>) {
        let object = match *event {
            Event::Started(_) | Event::Advanced(..) => return,
            Event::Pushed(info, sent_bytes, elapsed) => json!({
                "event": "path", "path": info.path, "status": "pushed", "nar_size": info.nar_size,
                "sent_bytes": sent_bytes, "millis": elapsed.as_millis() as u64,
            }),
            Event::Cached(info) => json!({
                "event": "path", "path": info.path, "status": "cached", "nar_size": info.nar_size,
            }),
            Event::Upstream(info, key) => json!({
                "event": "path", "path": info.path, "status": "upstream", "nar_size": info.nar_size,
                "key": key,
            }),
            Event::Excluded(info, reason) => json!({
                "event": "path", "path": info.path, "status": "excluded", "nar_size": info.nar_size,
                "reason": reason,
            }),
            Event::Unannounced(path) => json!({ "event": "untold", "path": path }),
            Event::Refused(path, file) => json!({
                "event": "refused-by-nix", "path": path, "file": file.display().to_string(),
            }),
            Event::Failed(path, reason) => json!({
                "event": "path", "path": path, "status": "failed", "reason": reason,
            }),
            Event::Unusable(argument, reason) => json!({
                "event": "path", "path": argument, "status": "failed", "reason": reason,
            }),
            Event::ObjectFailed(object, reason) => json!({
                "event": "object", "object": object, "status": "failed", "reason": reason,
            }),
        };
        let _ = self.0.json(&object);
    }
}

/// Adds a bar that counts finished paths to another observer.
pub(crate) struct CountingObserver(pub Arc<dyn Observer>, pub Waiting);

impl Observer for CountingObserver {
    fn event(&self, event: &Event<'_>) {
        let CountingObserver(inner, bar) = self;
        inner.event(event);
        if matches!(event, Event::Pushed { .. } | Event::Failed { .. }) {
            bar.advance();
        }
    }
}

/// `✅ <path> (29.69 MiB/s, 41.0% deduplicated)`
fn pushed_line(path: &StorePath, nar_size: u64, sent_bytes: u64, elapsed: Duration) -> String {
    if sent_bytes == 0 {
        return format!("✅ {path} (deduplicated)");
    }
    let mut line = format!("✅ {path} ({}", speed(nar_size, elapsed));
    let deduplicated = 100.0 * (1.0 - sent_bytes as f64 / nar_size as f64);
    if deduplicated >= 0.1 {
        let _ = write!(line, ", {deduplicated:.1}% deduplicated");
    }
    line + ")"
}

fn speed(len: u64, elapsed: Duration) -> String {
    let per_second = len as f64 / elapsed.as_secs_f64().max(0.001);
    format!("{}/s", bytes(per_second as u64))
}

fn style() -> ProgressStyle {
    ProgressStyle::with_template(
        "{spinner} {msg:28!} {bar:40.green/blue} {binary_bytes:>10} ({average_speed})",
    )
    .expect("the template is well-formed")
    .tick_chars("🕛🕐🕑🕒🕓🕔🕕🕖🕗🕘🕙🕚✅")
    .progress_chars("██ ")
    .with_key(
        "average_speed",
        |state: &ProgressState, text: &mut dyn std::fmt::Write| {
            let _ = text.write_str(&speed(state.pos(), state.elapsed()));
        },
    )
}

/// Fits a small terminal.
const BARS_MAX: usize = 10;

#[cfg(test)]
mod tests {
    use super::*;

    /// The wording matches attic's.
    #[test]
    fn lines_are_attics() {
        let path = crate::fixtures::path(0);
        let check = |nar_size, sent_bytes, ms, wanted: &str| {
            let line = pushed_line(&path, nar_size, sent_bytes, Duration::from_millis(ms));
            assert_eq!(line, format!("✅ {path} ({wanted})"));
        };
        check(1 << 20, 0, 10, "deduplicated");
        check(10 << 20, 59 << 17, 500, "20.00 MiB/s, 26.2% deduplicated");
        check(10 << 20, 10 << 20, 500, "20.00 MiB/s");
        check(100, 100, 0, "97.66 KiB/s");
    }
}
