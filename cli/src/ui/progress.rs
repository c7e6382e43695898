//! Observers that print a push's progress: a line per path with a bar below on a terminal, or JSON. A path is reported
//! as deduplicated as far as the node had its chunks already, so that they were not sent.

use std::fmt::Write as _;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use attic_store::narinfo::PathInfo;
use attic_store::store_path::StorePath;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

use crate::format::{bytes, count};
use crate::push::{PushEvent, PushObserver, PushProgress};
use crate::ui::rate::RecentRate;
use crate::ui::terminal_size::{shorten, width};
use crate::ui::waiting::LINE_INTERVAL;
use crate::ui::{Spinner, Ui};

/// Lines on stderr, and a bar below them. Without a terminal, the bar's text is printed every [`LINE_INTERVAL`].
#[derive(Debug)]
pub(crate) struct ProgressPrinter {
    ui: Ui,
    state: Mutex<PrinterState>,
    /// Whether failures are listed at the end, and not as they come.
    lists_failures: bool,
}

#[derive(Debug, Default)]
struct PrinterState {
    /// The upload under way.
    bar: Option<(ProgressBar, RecentRate)>,
    /// The bar's age when its text was last printed.
    printed_at: Duration,
    paths: u64,
    nar_bytes: u64,
    sent_bytes: u64,
}

impl ProgressPrinter {
    pub(crate) fn new(ui: Ui, lists_failures: bool) -> Self {
        Self {
            ui,
            state: Mutex::default(),
            lists_failures,
        }
    }

    fn lock_state(&self) -> MutexGuard<'_, PrinterState> {
        self.state.lock().expect("no panic under this lock")
    }

    fn advance(&self, progress: PushProgress, path: Option<&StorePath>) {
        let totals = &mut *self.lock_state();
        let (bar, rate) = totals.bar.get_or_insert_with(|| {
            let bar = ProgressBar::new(progress.total).with_style(style());
            (self.ui.bars.add(bar), RecentRate::default())
        });
        let mut line = rate.advance(bar.elapsed(), progress);
        if let Some(path) = path {
            line.extend([": ", path.name()]);
        }
        if bar.is_hidden() && bar.elapsed() >= totals.printed_at + LINE_INTERVAL {
            totals.printed_at = bar.elapsed();
            self.ui.note(format_args!("Pushing: {line}"));
        }
        bar.update(|state| {
            state.set_len(progress.total);
            state.set_pos(progress.done);
        });
        bar.set_message(line);
    }

    fn print_pushed(&self, info: &PathInfo, sent_bytes: u64, elapsed: Duration) {
        let Some(screen) = self.ui.message_screen() else {
            let line = pushed_line(&info.path, info.nar_size, sent_bytes, elapsed);
            self.ui.note(line);
            return;
        };
        let mut state = self.lock_state();
        state.paths += 1;
        state.nar_bytes += info.nar_size;
        // A terminal shows no rate per path: it would count bytes that were never sent, and contradict the bar's rate.
        let size = match sent_bytes {
            0 => "deduplicated".to_owned(),
            _ => bytes(info.nar_size),
        };
        let free_columns = screen.columns.saturating_sub(width("✅  ()") + size.len());
        let path = shorten(&info.path.to_string(), free_columns);
        self.ui.note(format_args!("✅ {path} ({size})"));
    }

    fn end(&self, sent_bytes: u64) {
        let mut state = self.lock_state();
        state.sent_bytes += sent_bytes;
        state.printed_at = Duration::ZERO;
        if let Some((bar, _)) = state.bar.take() {
            bar.finish_and_clear();
            self.ui.bars.remove(&bar);
        }
    }
}

impl PushObserver for ProgressPrinter {
    fn event(&self, event: &PushEvent<'_>) {
        match *event {
            PushEvent::Progress(progress, path) => self.advance(progress, path),
            PushEvent::Ended(sent_bytes) => self.end(sent_bytes),
            PushEvent::Pushed(info, sent_bytes, elapsed) => {
                self.print_pushed(info, sent_bytes, elapsed)
            }
            // These get no line of their own, since the command counts them in its summary.
            PushEvent::Cached(_) | PushEvent::Upstream(..) => {}
            PushEvent::Excluded(info, reason) => {
                self.ui
                    .note(format_args!("excluded: {}: {reason}", info.path));
            }
            PushEvent::Unannounced(path) => self.ui.warn(format_args!(
                "{path} has too many references to announce to the cluster: only this node \
                 serves it"
            )),
            PushEvent::RefusedByNix(path, file) => self.ui.warn(format_args!(
                "Nix 2.34.7 and later cannot fetch {path}: {} is 64 levels deep, or its name is \
                 longer than 255 bytes",
                file.display()
            )),
            PushEvent::Failed(..) if self.lists_failures => {}
            PushEvent::Failed(name, reason) => self.ui.note(format_args!("❌ {name}: {reason}")),
            PushEvent::ObjectFailed(object, reason) => {
                self.ui.warn(format_args!("not pushed: {object}: {reason}"));
            }
        }
    }

    fn shows_progress(&self) -> bool {
        true
    }

    fn summary(&self) -> Option<String> {
        let state = self.lock_state();
        if state.paths == 0 {
            return None;
        }
        let paths = count(state.paths, "path");
        let saved = state.nar_bytes.saturating_sub(state.sent_bytes);
        let [size, sent, saved] = [state.nar_bytes, state.sent_bytes, saved].map(bytes);
        Some(format!("{paths}, {size}: {sent} sent, {saved} saved"))
    }
}

/// Prints one JSON object per line to stdout as paths finish.
#[derive(Debug)]
pub(crate) struct JsonLinesObserver(pub Ui);

impl PushObserver for JsonLinesObserver {
    /// A closed stdout does not stop the push.
    fn event(&self, event: &PushEvent<'_>) {
        let object = match *event {
            PushEvent::Progress(..) | PushEvent::Ended(_) => return,
            PushEvent::Pushed(info, sent_bytes, elapsed) => json!({
                "event": "path", "path": info.path, "status": "pushed", "nar_size": info.nar_size,
                "sent_bytes": sent_bytes, "millis": elapsed.as_millis() as u64,
            }),
            PushEvent::Cached(info) => json!({
                "event": "path", "path": info.path, "status": "cached", "nar_size": info.nar_size,
            }),
            PushEvent::Upstream(info, key) => json!({
                "event": "path", "path": info.path, "status": "upstream", "nar_size": info.nar_size,
                "key": key,
            }),
            PushEvent::Excluded(info, reason) => json!({
                "event": "path", "path": info.path, "status": "excluded", "nar_size": info.nar_size,
                "reason": reason,
            }),
            PushEvent::Unannounced(path) => json!({ "event": "untold", "path": path }),
            PushEvent::RefusedByNix(path, file) => json!({
                "event": "refused-by-nix", "path": path, "file": file.display().to_string(),
            }),
            PushEvent::Failed(path, reason) => json!({
                "event": "path", "path": path, "status": "failed", "reason": reason,
            }),
            PushEvent::ObjectFailed(object, reason) => json!({
                "event": "object", "object": object, "status": "failed", "reason": reason,
            }),
        };
        let _ = self.0.json(&object);
    }
}

/// Adds a bar that counts finished paths to another observer.
pub(crate) struct PathCountBarObserver(pub Arc<dyn PushObserver>, pub Spinner);

impl PushObserver for PathCountBarObserver {
    fn event(&self, event: &PushEvent<'_>) {
        let Self(inner, bar) = self;
        inner.event(event);
        if matches!(event, PushEvent::Pushed { .. } | PushEvent::Failed { .. }) {
            bar.advance();
        }
    }

    fn shows_progress(&self) -> bool {
        self.0.shows_progress()
    }
}

/// Returns the line for output that is no terminal, such as `✅ <path> (29.69 MiB/s, 41.0% deduplicated)`.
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

/// The bar takes only one line, since redrawing more would erase the output of a command that `exec` runs.
fn style() -> ProgressStyle {
    ProgressStyle::with_template("{spinner} {bar:10.green/blue} {wide_msg}")
        .expect("the template is well-formed")
}

#[cfg(test)]
mod tests {
    use indicatif::ProgressDrawTarget;

    use super::*;

    #[test]
    fn an_upload_without_a_bar_prints_a_line_once_in_each_interval() {
        let ui = Ui::new();
        ui.bars.set_draw_target(ProgressDrawTarget::hidden());
        let printer = ProgressPrinter::new(ui, false);
        let printed_after = |seconds| {
            if let Some((bar, _)) = &printer.lock_state().bar {
                bar.set_elapsed(Duration::from_secs(seconds));
            }
            printer.advance(PushProgress::default(), None);
            printer.lock_state().printed_at.as_secs() / 10 * 10
        };
        assert_eq!([0, 10, 30, 40, 70].map(printed_after), [0, 0, 30, 30, 70]);
    }

    /// The wording matches attic's.
    #[test]
    fn lines_are_attics() {
        let path = crate::fixtures::path(0);
        let check = |nar_size, sent_bytes, ms, expected: &str| {
            let line = pushed_line(&path, nar_size, sent_bytes, Duration::from_millis(ms));
            assert_eq!(line, format!("✅ {path} ({expected})"));
        };
        check(1 << 20, 0, 10, "deduplicated");
        check(10 << 20, 59 << 17, 500, "20.00 MiB/s, 26.2% deduplicated");
        check(10 << 20, 10 << 20, 500, "20.00 MiB/s");
        check(100, 100, 0, "97.66 KiB/s");
    }
}
