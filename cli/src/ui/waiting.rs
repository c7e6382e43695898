//! A spinner for long work, which becomes a bar once the amount of work is known.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use attic_node_core::api::inspect::OperationProgress;
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use tokio::time::sleep;

/// A spinner or bar. It shows only on a terminal, and disappears when it is dropped.
#[derive(Debug)]
pub(crate) struct Spinner {
    bar: ProgressBar,
    /// Dropping it cancels the line of [`Spinner::announce_if_slow`].
    announcement: Option<mpsc::Sender<()>>,
}

impl Spinner {
    pub(super) fn new(bars: &MultiProgress, step: &str) -> Self {
        let waiting = Self {
            bar: bars.add(ProgressBar::new_spinner()),
            announcement: None,
        };
        waiting.show(step, 0, 0);
        waiting.bar.enable_steady_tick(TICK);
        waiting
    }

    /// Calls `announce` if the spinner outlives [`SILENCE_MAX`]. It uses a thread, as the work may block the runtime.
    pub(super) fn announce_if_slow(&mut self, announce: impl FnOnce() + Send + 'static) {
        let (sender, ended) = mpsc::channel();
        self.announcement = Some(sender);
        thread::spawn(move || {
            if ended.recv_timeout(SILENCE_MAX) == Err(RecvTimeoutError::Timeout) {
                announce();
            }
        });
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
            never = watch, if !self.bar.is_hidden() => never,
        }
    }
}

impl Drop for Spinner {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

const SILENCE_MAX: Duration = Duration::from_millis(2500);
const TICK: Duration = Duration::from_millis(100);
