//! Chooses how many segments to request from a peer at once.
//!
//! A response is usable only when it is complete, and other replies wait behind it. So each should take about two
//! seconds. A request can limit only the number of segments, not their bytes.

use std::time::Duration;

use crate::reconcile::{GROUPS, RANGES_MAX};

#[derive(Clone, Copy, Debug)]
pub(super) struct PeerSpeed {
    /// Segments per request, at least one.
    pub(super) window: u64,
    /// In bytes a second; `None` until a response was long enough to tell.
    pub(super) rate: Option<u64>,
    /// The quickest response so far.
    round_trip: Duration,
}

impl Default for PeerSpeed {
    fn default() -> Self {
        Self {
            window: WINDOW_FIRST,
            rate: None,
            round_trip: Duration::MAX,
        }
    }
}

impl PeerSpeed {
    /// Records a response of `len` bytes. If it is long enough to measure the rate, fits the window to `TARGET_TIME`.
    pub(super) fn record_response(&mut self, took: Duration, segments: u64, len: usize) {
        self.round_trip = self.round_trip.min(took);
        let transfer = took - self.round_trip;
        let is_significant =
            segments >= self.window || len >= SIGNIFICANT_LEN || transfer >= TARGET_TIME;
        if segments == 0 || !is_significant {
            return;
        }
        let millis = (transfer.as_millis() as u64).max(1);
        let rate = len as u64 * 1000 / millis;
        let max = if rate < FAST_RATE {
            SLOW_WINDOW_MAX
        } else {
            RANGES_MAX as u64
        };
        // The window becomes the segments that would arrive in the target time, but at most doubles.
        let fitting = segments * TARGET_TIME.as_millis() as u64 / millis;
        // The window covers at least `SIGNIFICANT_LEN`: a shorter response is late only because the peer is busy.
        let least = segments * SIGNIFICANT_LEN as u64 / len as u64;
        self.window = fitting.max(least).clamp(1, max.min(2 * self.window));
        self.rate = Some(rate);
    }

    /// Resets the window to a small one after a failed request, whose response may have been too long.
    pub(super) fn record_failure(&mut self) {
        self.window = (self.window / 2).clamp(WINDOW_FIRST / 2, WINDOW_FIRST);
    }

    /// The logs are divided into 64 groups, and a `u64` is a set of them. Selects those of `groups` whose last segments
    /// to query at once: all, unless the window is below its initial size, which indicates a slow link.
    pub(super) fn limit_groups(&self, groups: u64) -> u64 {
        (0..GROUPS)
            .map(|number| groups & 1 << number)
            .filter(|bit| *bit != 0)
            .take(self.window as usize * GROUPS / WINDOW_FIRST as usize)
            .sum()
    }

    /// The rate for choosing a peer. One that was never measured counts as the fastest, so that it is tried.
    pub(super) fn optimistic_rate(&self) -> u64 {
        self.rate.unwrap_or(u64::MAX)
    }
}

/// How long a response should take, beyond the round trip.
pub(super) const TARGET_TIME: Duration = Duration::from_secs(2);
const WINDOW_FIRST: u64 = 8;
/// A response of this many bytes is long enough to measure the rate.
const SIGNIFICANT_LEN: usize = 32 << 10;

/// In bytes a second. At this rate, even the longest response takes only about 5 s.
const FAST_RATE: u64 = 100 << 10;
/// The window limit for slow peers, since long segments may follow short ones. This many fit into a stream's initial
/// flow-control window of 256 KiB, which a member fills without waiting.
const SLOW_WINDOW_MAX: u64 = 16;
