//! A spinner for long work, which becomes a bar once the amount of work is known.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use attic_node_core::api::inspect::OperationProgress;
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use tokio::time::sleep;

use crate::format::elapsed;

/// A spinner or bar, which disappears when it is dropped. Without a terminal, it prints lines instead.
#[derive(Debug)]
pub(crate) struct Spinner {
    bar: ProgressBar,
    /// Dropping it ends the lines.
    _lines: Option<mpsc::Sender<()>>,
}

impl Spinner {
    /// Without a terminal, the lines go to `print`, and the first comes after `silence`.
    pub(super) fn new(
        bars: &MultiProgress,
        step: &str,
        silence: Duration,
        print: impl Fn(String) + Send + 'static,
    ) -> Self {
        let bar = bars.add(ProgressBar::new_spinner());
        let lines = bar.is_hidden().then(|| {
            let bar = bar.clone();
            repeat(silence, LINE_INTERVAL, move || print(plain_line(&bar)))
        });
        let waiting = Self { bar, _lines: lines };
        waiting.show(step, 0, 0);
        waiting.bar.enable_steady_tick(TICK);
        waiting
    }

    /// Shows `step` with a bar of `done` out of `total`, or with only the spinner if `total` is 0, which means unknown.
    pub(crate) fn show(&self, step: &str, done: u64, total: u64) {
        // The items differ in size, so their count tells nothing of the time that is left, and none is shown.
        let template = match total {
            0 => "{spinner} {msg} ({elapsed})",
            _ => "{spinner} {msg} {wide_bar:.green/blue} {human_pos}/{human_len} ({elapsed})",
        };
        let style = ProgressStyle::with_template(template).expect("the template is well-formed");
        self.bar.set_style(style);
        self.bar.set_length(total);
        self.bar.set_position(done);
        self.bar.set_message(step.to_owned());
    }

    pub(crate) fn advance(&self) {
        self.bar.inc(1);
    }

    /// Awaits `work` on the node, and meanwhile shows the progress that `poll_progress` returns.
    pub(crate) async fn follow<T>(
        self,
        work: impl Future<Output = T>,
        poll_progress: impl AsyncFn() -> Option<OperationProgress>,
    ) -> T {
        let watch = async {
            loop {
                sleep(3 * TICK).await;
                if let Some(at) = poll_progress().await.filter(|at| !at.step.is_empty()) {
                    self.show(&at.step, at.done, at.total);
                }
            }
        };
        tokio::select! {
            outcome = work => outcome,
            never = watch => never,
        }
    }
}

impl Drop for Spinner {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

/// Calls `print` after `silence` and then every `interval`, until the result is dropped. It uses a thread, as the work
/// may block the runtime.
fn repeat(
    silence: Duration,
    interval: Duration,
    print: impl Fn() + Send + 'static,
) -> mpsc::Sender<()> {
    let (running, ended) = mpsc::channel();
    thread::spawn(move || {
        let mut pause = silence;
        while ended.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
            print();
            pause = interval;
        }
    });
    running
}

fn plain_line(bar: &ProgressBar) -> String {
    let mut line = format!("{}…", bar.message());
    if let Some(total @ 1..) = bar.length() {
        line += &format!(" {}/{total}", bar.position());
    }
    if bar.elapsed() >= LINE_INTERVAL {
        line += &format!(" ({})", elapsed(bar.elapsed().as_secs()));
    }
    line
}

/// How often progress is printed without a terminal. CI services end a job that is silent for long.
pub(super) const LINE_INTERVAL: Duration = Duration::from_secs(30);
/// The silence before the first line of a step that is expected to be quick.
pub(super) const NOTICE_AFTER: Duration = Duration::from_millis(2500);
const TICK: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_repeat_until_the_work_ends() {
        let (sender, printed) = mpsc::channel();
        let print = move || sender.send(()).unwrap();
        let lines = repeat(Duration::ZERO, Duration::from_millis(1), print);
        assert_eq!(printed.iter().take(3).count(), 3);
        drop(lines);
        // The channel closes when the thread ends.
        while printed.recv().is_ok() {}
    }
}
