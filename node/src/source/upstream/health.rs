//! Tracks the health of an upstream cache with a circuit breaker. This module is pure: time is an argument.
//!
//! A timeout opens the breaker for [`PAUSE_MAX`]. Immediate failures cost no time, so they open it only after several
//! in a row, at first for a second. After the pause one probe is allowed, and a timely response closes the breaker.
//!
//! An upstream that responds after its timeout is *slow*: it gets no queries during the pause, but
//! its responses stay usable.

use std::time::{Duration, Instant};

use attic_store::breaker::{BreakerPolicy, CircuitBreaker};

use crate::sys::http_client::FetchFailureKind;

/// The breaker and the statistics of one upstream. Lookups and downloads consult it, and record their results in it.
#[derive(Clone, Debug)]
pub(crate) struct UpstreamHealth {
    /// The exponentially weighted mean of the response times of narinfo requests.
    pub(super) latency: Option<Duration>,
    /// The uncompressed bytes and the seconds of all downloads, in which older downloads weigh less.
    download_totals: (f64, f64),
    breaker: CircuitBreaker,
    /// Whether a late response arrived since the last failure.
    is_slow: bool,
    /// Whether the last response did not look like a binary cache's.
    is_invalid: bool,
    /// Whether even `nix-cache-info` was refused at `access_checked_at`. A 403 or 404 is then a refusal, not a miss.
    pub(super) is_all_forbidden: bool,
    access_checked_at: Option<Instant>,
    /// The start of the current series of failures, or `None` if the last request did not fail.
    pub(super) failing_since: Option<Instant>,
    /// The message of the last error. It is kept after a recovery.
    pub(super) last_error: Option<String>,
    /// Whether that error says that the URL or the credentials are wrong. The caller sets this, and `status` shows it.
    pub(super) is_refused: bool,
}

impl Default for UpstreamHealth {
    fn default() -> Self {
        Self {
            latency: None,
            download_totals: (0.0, 0.0),
            breaker: CircuitBreaker::new(BREAKER),
            is_slow: false,
            is_invalid: false,
            is_all_forbidden: false,
            access_checked_at: None,
            failing_since: None,
            last_error: None,
            is_refused: false,
        }
    }
}

impl UpstreamHealth {
    /// Returns whether a request may be sent now. An open breaker admits at most one probe per [`PAUSE_MAX`], even if
    /// the probe never completes.
    pub(crate) fn try_admit(&mut self, now: Instant) -> bool {
        self.breaker.try_admit(now)
    }

    pub(crate) fn is_breaker_open(&self) -> bool {
        self.breaker.open_until().is_some()
    }

    pub(crate) fn is_healthy(&self) -> bool {
        !self.is_breaker_open() && !self.is_invalid
    }

    pub(crate) fn is_failing(&self) -> bool {
        self.failing_since.is_some()
    }

    /// Returns whether to check now if a 403 or 404 means a refusal. This is true at most once per [`PAUSE_MAX`].
    pub(super) fn try_admit_access_check(&mut self, now: Instant) -> bool {
        let checked_at = self.access_checked_at;
        let is_due = checked_at.is_none_or(|at| now >= at + PAUSE_MAX);
        if is_due {
            self.access_checked_at = Some(now);
        }
        is_due
    }

    /// Returns whether the upstream is unusable. A merely slow one still serves the NARs that it advertised.
    pub(crate) fn is_dead(&self) -> bool {
        self.is_breaker_open() && !self.is_slow
    }

    /// Records a response, hit or miss. One slower than `timeout` does not close the breaker.
    pub(crate) fn record_response(&mut self, took: Duration, timeout: Duration) {
        self.latency = Some(self.latency.map_or(took, |mean| (mean * 7 + took) / 8));
        if took <= timeout {
            self.record_recovery();
        } else {
            self.is_slow = true;
        }
    }

    /// Records a download. It shared the line with others, `running` in all, so the line carried that many times more.
    pub(super) fn record_download(&mut self, nar_size: u64, running: u32, took: Duration) {
        let (bytes, seconds) = &mut self.download_totals;
        *bytes = *bytes * 0.9 + nar_size as f64 * f64::from(running);
        *seconds = *seconds * 0.9 + took.as_secs_f64();
    }

    /// Estimates how long a download would take as one of `running`. Returns `None` before the first download.
    pub(super) fn download_time(&self, nar_size: u64, running: u32) -> Option<Duration> {
        let (bytes, seconds) = self.download_totals;
        let transfer = nar_size as f64 * f64::from(running) * seconds / bytes;
        // The round trips are those of a new connection, a narinfo and the request itself.
        let round_trips = self.latency? * 6;
        Some(round_trips.saturating_add(Duration::try_from_secs_f64(transfer).ok()?))
    }

    pub(crate) fn record_recovery(&mut self) {
        self.breaker.close();
        self.is_slow = false;
        self.is_invalid = false;
        self.is_all_forbidden = false;
        self.failing_since = None;
    }

    /// Records a response from something else, such as a captive portal. That costs no time, so it opens no breaker.
    pub(crate) fn record_invalid_response(&mut self, now: Instant, error: String) {
        self.is_invalid = true;
        self.failing_since.get_or_insert(now);
        self.last_error = Some(error);
        self.is_refused = false;
    }

    pub(crate) fn record_failure(&mut self, now: Instant, kind: FetchFailureKind, error: String) {
        self.is_slow = false;
        self.failing_since.get_or_insert(now);
        self.last_error = Some(error);
        self.is_refused = false;
        match kind {
            FetchFailureKind::Timeout => self.breaker.trip(now),
            FetchFailureKind::Immediate => self.breaker.record_failure(now),
        }
    }
}

/// How long a timeout opens the breaker.
pub(crate) const PAUSE_MAX: Duration = Duration::from_secs(60);
const BREAKER: BreakerPolicy = BreakerPolicy {
    failures_max: 3,
    pause_min: Duration::from_secs(1),
    pause_max: PAUSE_MAX,
};

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const TIMEOUT: Duration = Duration::from_secs(2);

    fn fails(health: &mut UpstreamHealth, now: Instant, kind: FetchFailureKind) {
        health.record_failure(now, kind, "x".to_owned());
    }

    #[test]
    fn the_time_of_a_download_follows_from_earlier_ones() {
        let mut health = UpstreamHealth::default();
        health.record_response(SECOND / 2, TIMEOUT);
        assert_eq!(health.download_time(1000, 1), None);
        health.record_download(1000, 4, 2 * SECOND);
        assert_eq!(health.download_time(2000, 1), Some(4 * SECOND));
        assert_eq!(health.download_time(2000, 3), Some(6 * SECOND));
    }

    /// A dead upstream costs at most one timeout per 60 s.
    #[test]
    fn a_timeout_allows_one_probe_per_minute() {
        let mut health = UpstreamHealth::default();
        let start = Instant::now();
        assert!(health.try_admit(start) && health.try_admit(start));
        fails(&mut health, start, FetchFailureKind::Timeout);
        let mut admitted = Vec::new();
        for second in 0..600 {
            let now = start + SECOND * second;
            for _ in 0..3 {
                if health.try_admit(now) {
                    admitted.push(second);
                    fails(&mut health, now + TIMEOUT, FetchFailureKind::Timeout);
                }
            }
        }
        assert!(admitted.windows(2).all(|pair| pair[1] - pair[0] >= 60));
        assert_eq!(admitted.len(), 9, "{admitted:?}");
    }

    #[test]
    fn an_unfinished_probe_still_counts() {
        let mut health = UpstreamHealth::default();
        let start = Instant::now();
        fails(&mut health, start, FetchFailureKind::Timeout);
        assert!(health.try_admit(start + PAUSE_MAX));
        assert!(!health.try_admit(start + PAUSE_MAX * 2 - SECOND));
        assert!(health.try_admit(start + PAUSE_MAX * 2));
    }

    #[test]
    fn a_timely_response_closes_the_breaker_and_a_late_one_does_not() {
        let mut health = UpstreamHealth::default();
        let start = Instant::now();
        fails(&mut health, start, FetchFailureKind::Timeout);
        health.record_response(TIMEOUT + SECOND, TIMEOUT);
        assert!(health.is_breaker_open() && !health.try_admit(start + SECOND));
        assert!(!health.is_dead() && health.failing_since.is_some());
        fails(&mut health, start, FetchFailureKind::Immediate);
        assert!(health.is_dead(), "it was slow, and failed then");
        health.record_response(SECOND, TIMEOUT);
        assert!(!health.is_breaker_open() && health.try_admit(start + SECOND));
        assert_eq!(health.failing_since, None);
        assert_eq!(health.last_error.as_deref(), Some("x"), "still reported");
    }

    #[test]
    fn consecutive_fast_failures_back_off_exponentially() {
        let mut health = UpstreamHealth::default();
        let start = Instant::now();
        for _ in 0..10 {
            fails(&mut health, start, FetchFailureKind::Immediate);
            fails(&mut health, start, FetchFailureKind::Immediate);
            assert!(health.try_admit(start));
            health.record_response(SECOND, TIMEOUT);
        }
        let pauses = (0..12).map(|_| {
            fails(&mut health, start, FetchFailureKind::Immediate);
            let seconds = 0..=60;
            let opens = |second: &u32| health.clone().try_admit(start + SECOND * *second);
            seconds.into_iter().find(opens).unwrap()
        });
        let pauses: Vec<u32> = pauses.collect();
        assert_eq!(pauses, [0, 0, 1, 2, 4, 8, 16, 32, 60, 60, 60, 60]);
    }

    #[test]
    fn invalid_responses_are_unhealthy_but_keep_the_breaker_closed() {
        let mut health = UpstreamHealth::default();
        let start = Instant::now();
        for _ in 0..10 {
            health.record_invalid_response(start, "a web page".to_owned());
        }
        assert!(health.try_admit(start) && !health.is_healthy());
        assert_eq!(health.failing_since, Some(start));
        health.record_response(SECOND, TIMEOUT);
        assert!(health.is_healthy() && health.failing_since.is_none());
    }

    #[test]
    fn latency_is_a_moving_average() {
        let mut health = UpstreamHealth::default();
        assert_eq!(health.latency, None);
        health.record_response(Duration::from_millis(800), TIMEOUT);
        assert_eq!(health.latency, Some(Duration::from_millis(800)));
        health.record_response(Duration::ZERO, TIMEOUT);
        assert_eq!(health.latency, Some(Duration::from_millis(700)));
        (0..100).for_each(|_| health.record_response(Duration::from_millis(40), TIMEOUT));
        let latency = health.latency.unwrap();
        assert!((40..42).contains(&latency.as_millis()), "{latency:?}");
    }
}
