//! Formats the progress of an upload, with its recent rate and the time left. Does no I/O. `total` and `done` count
//! uncompressed bytes, including those that the node had already. `sent` and `queued` count bytes on the wire.

use std::collections::VecDeque;
use std::time::Duration;

use crate::format::{bytes, elapsed};
use crate::push::PushProgress;

/// The progress samples of the last [`RATE_WINDOW`], each with its time since the start.
#[derive(Debug, Default)]
pub(super) struct RecentRate(VecDeque<(Duration, PushProgress)>);

impl RecentRate {
    /// Adds a sample, and returns a line like `41% of 7.63 MiB, 3.13 MiB sent, 466.20 KiB/s, 10 s left`.
    pub(super) fn advance(&mut self, now: Duration, progress: PushProgress) -> String {
        let PushProgress {
            total, done, sent, ..
        } = progress;
        self.0.retain(|(at, _)| *at + RATE_WINDOW >= now);
        // Sampling begins after the first bytes, since those fill buffers on the way faster than the link carries them.
        if done > 0 {
            self.0.push_back((now, progress));
        }
        let percent = u128::from(done) * 100 / u128::from(total.max(1));
        let line = format!("{percent}% of {}, {} sent", bytes(total), bytes(sent));
        match self.rate_and_time_left(now, progress) {
            Some(outlook) => format!("{line}, {outlook}"),
            None => line,
        }
    }

    fn rate_and_time_left(&self, now: Duration, progress: PushProgress) -> Option<String> {
        if progress.done == progress.total {
            return Some(WAITING.to_owned());
        }
        let (then, before) = self.0.front().filter(|(then, _)| *then < now)?;
        let seconds = (now - *then).as_secs_f64();
        let sent_rate = progress.sent.saturating_sub(before.sent) as f64 / seconds;
        let done_rate = progress.done.saturating_sub(before.done) as f64 / seconds;
        if done_rate == 0.0 {
            return Some(WAITING.to_owned());
        }
        let mut left = (progress.total - progress.done) as f64 / done_rate;
        // Chunks that the node had were done at once, so `done_rate` may be too high for the bytes that must be sent.
        if sent_rate > 0.0 {
            left = left.max(progress.queued as f64 / sent_rate);
        }
        let rate = bytes(sent_rate as u64);
        Some(format!("{rate}/s, {} left", elapsed(left.ceil() as u64)))
    }
}

const RATE_WINDOW: Duration = Duration::from_secs(10);
const WAITING: &str = "waiting for the node";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_and_time_left_are_those_of_the_link() {
        let mut pace = RecentRate::default();
        let mut check = |second, [done, sent, queued]: [u64; 3], expected: &str| {
            let progress = PushProgress {
                total: 1000,
                done,
                sent,
                queued,
            };
            assert_eq!(
                pace.advance(Duration::from_secs(second), progress),
                expected
            );
        };
        check(0, [0, 0, 0], "0% of 1000 B, 0 B sent");
        check(1, [100, 50, 90], "10% of 1000 B, 50 B sent");
        check(
            2,
            [120, 60, 80],
            "12% of 1000 B, 60 B sent, 10 B/s, 44 s left",
        );
        check(
            3,
            [860, 70, 70],
            "86% of 1000 B, 70 B sent, 10 B/s, 7 s left",
        );
        check(
            13,
            [860, 70, 70],
            "86% of 1000 B, 70 B sent, waiting for the node",
        );
    }
}
