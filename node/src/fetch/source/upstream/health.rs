//! The record of one upstream cache: since when it has failed, and its rate. This module is pure: time is an argument.
//!
//! A timeout pauses the upstream, and so do several other failures in a row. It then gets only one probe request every
//! few seconds, until it responds in time again. The pause is longer only if the upstream has requested that.
//!
//! An upstream that responds after its timeout is *slow*: it stays paused, but its responses are usable.

use std::time::{Duration, Instant};

use attic_p2p::link::{PROBE_INTERVAL, Reachability};

use crate::sys::http_client::FetchFailureKind;

/// Lookups and downloads consult this record, and add their results to it.
#[derive(Clone, Debug, Default)]
pub(crate) struct UpstreamHealth {
    /// The exponentially weighted mean of the response times of narinfo requests.
    pub(super) latency: Option<Duration>,
    /// The uncompressed bytes and the seconds of all downloads, in which older downloads weigh less.
    download_totals: (f64, f64),
    /// The time of the next probe, while the upstream is paused.
    paused_until: Option<Instant>,
    /// The number of failures in a row, and the kind and time of the last.
    failures: u32,
    last_failure: Option<(FetchFailureKind, Instant)>,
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

impl UpstreamHealth {
    /// Returns whether a lookup may be sent now. During a pause, that request is the probe.
    pub(crate) fn try_admit(&mut self, now: Instant) -> bool {
        let Some(until) = &mut self.paused_until else {
            return true;
        };
        let is_due = now >= *until;
        if is_due {
            *until = now + TIMEOUT_PAUSE;
        }
        is_due
    }

    /// Returns whether a NAR that the upstream is known to have may be requested now. That ignores the pause, unless
    /// the upstream is given up or has asked for it.
    pub(super) fn try_admit_download(&mut self, now: Instant) -> bool {
        let must_wait = match self.last_failure {
            Some((FetchFailureKind::Overloaded { retry_after }, _)) if !retry_after.is_zero() => {
                true
            }
            Some(_) | None => self.reachability(now) == Reachability::GivenUp,
        };
        !must_wait || self.try_admit(now)
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.paused_until.is_some()
    }

    pub(crate) fn is_healthy(&self) -> bool {
        !self.is_paused() && !self.is_invalid
    }

    pub(crate) fn is_failing(&self) -> bool {
        self.failing_since.is_some()
    }

    /// Returns how the last request has failed, if it has and a later one may succeed.
    pub(super) fn outage(&self) -> Option<FetchFailureKind> {
        let (kind, _) = self.last_failure?;
        (kind != FetchFailureKind::Permanent).then_some(kind)
    }

    pub(super) fn reachability(&self, now: Instant) -> Reachability {
        match self.failing_since {
            Some(since) if self.outage().is_some() && !self.is_slow => {
                Reachability::after(now - since)
            }
            Some(_) | None => Reachability::Reachable,
        }
    }

    /// Returns whether a request has lately timed out. Clients then do not wait for a probe, which probably would too.
    pub(super) fn is_timing_out(&self, now: Instant) -> bool {
        matches!(self.last_failure, Some((FetchFailureKind::Timeout(_), at)) if now < at + PAUSE_MAX)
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
        self.is_paused() && !self.is_slow
    }

    /// Records a response, hit or miss. One slower than `timeout` does not end a pause.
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
        self.paused_until = None;
        self.failures = 0;
        self.last_failure = None;
        self.is_slow = false;
        self.is_invalid = false;
        self.is_all_forbidden = false;
        self.failing_since = None;
    }

    /// Records a response from something else, such as a captive portal. That costs no time, so it causes no pause.
    pub(crate) fn record_invalid_response(&mut self, now: Instant, error: String) {
        self.is_invalid = true;
        self.last_failure = None;
        self.failing_since.get_or_insert(now);
        self.last_error = Some(error);
        self.is_refused = false;
    }

    pub(crate) fn record_failure(&mut self, now: Instant, kind: FetchFailureKind, error: String) {
        self.is_slow = false;
        self.last_error = Some(error);
        self.is_refused = false;
        self.failures = self.failures.saturating_add(1);
        self.last_failure = Some((kind, now));
        let mut requested_at = now;
        let pause = match kind {
            FetchFailureKind::Timeout(waited) => {
                requested_at = now.checked_sub(waited).unwrap_or(now);
                Some(TIMEOUT_PAUSE)
            }
            FetchFailureKind::Overloaded { retry_after } if !retry_after.is_zero() => {
                Some(retry_after.min(PAUSE_MAX))
            }
            _ => (self.is_paused() || self.failures >= FAILURES_MAX).then_some(PROBE_INTERVAL),
        };
        self.failing_since.get_or_insert(requested_at);
        self.paused_until = pause.map(|pause| now + pause);
    }
}

const TIMEOUT_PAUSE: Duration = Duration::from_secs(3);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Failures without a timeout cost no time, so it takes this many in a row to pause the upstream.
const FAILURES_MAX: u32 = 3;

#[cfg(test)]
mod tests {
    use attic_p2p::link::OUTAGE_MAX;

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

    #[test]
    fn a_silent_upstream_is_probed_every_few_seconds_while_no_client_waits_for_that() {
        let mut health = UpstreamHealth::default();
        let start = Instant::now();
        assert!(health.try_admit(start) && health.try_admit(start));
        fails(&mut health, start, FetchFailureKind::Timeout(TIMEOUT));
        let mut admitted = Vec::new();
        for second in [0, 1, 2, 3, 3, 4, 5, 6, 6] {
            if health.try_admit(start + SECOND * second) {
                admitted.push(second);
            }
        }
        assert_eq!(admitted, [3, 6]);
        assert!(health.is_timing_out(start + 6 * SECOND));
        assert!(!health.is_timing_out(start + PAUSE_MAX));
    }

    #[test]
    fn a_timely_response_ends_the_pause_and_a_late_one_does_not() {
        let mut health = UpstreamHealth::default();
        let start = Instant::now();
        fails(&mut health, start, FetchFailureKind::Timeout(TIMEOUT));
        health.record_response(TIMEOUT + SECOND, TIMEOUT);
        assert!(health.is_paused() && !health.try_admit(start + SECOND));
        assert!(!health.is_dead() && health.failing_since.is_some());
        fails(&mut health, start, FetchFailureKind::Disconnected);
        assert!(health.is_dead(), "it was slow, and failed then");
        health.record_response(SECOND, TIMEOUT);
        assert!(!health.is_paused() && health.try_admit(start));
        assert_eq!(health.failing_since, None);
        assert_eq!(health.last_error.as_deref(), Some("x"), "still reported");
    }

    #[test]
    fn many_refusals_pause_lookups_for_a_second_and_downloads_only_once_it_is_given_up() {
        let mut health = UpstreamHealth::default();
        let start = Instant::now();
        for _ in 0..40 {
            fails(&mut health, start, FetchFailureKind::Disconnected);
        }
        assert!(!health.try_admit(start) && health.try_admit_download(start));
        assert!(health.try_admit(start + SECOND));
        assert_eq!(health.reachability(start + SECOND), Reachability::Awaited);
        let later = start + OUTAGE_MAX;
        fails(&mut health, later, FetchFailureKind::Disconnected);
        assert_eq!(health.reachability(later), Reachability::GivenUp);
        assert!(!health.try_admit_download(later) && health.try_admit_download(later + SECOND));
    }

    #[test]
    fn a_request_to_slow_down_pauses_lookups_and_downloads() {
        let mut health = UpstreamHealth::default();
        let start = Instant::now();
        let retry_after = 20 * SECOND;
        fails(
            &mut health,
            start,
            FetchFailureKind::Overloaded { retry_after },
        );
        let early = start + retry_after - SECOND;
        assert!(!health.try_admit(early) && !health.try_admit_download(early));
        assert!(health.try_admit(start + retry_after));
    }

    #[test]
    fn invalid_responses_are_unhealthy_but_cause_no_pause() {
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
