//! Logs a bucket outage: one line at the start, one at the end, and periodic summaries.

use std::error::Error;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::sys::log::chain;

/// Tracks the current outage, if any, to decide which failures are logged as warnings.
#[derive(Default)]
pub(crate) struct OutageLog(Mutex<Option<OngoingOutage>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BucketAccessKind {
    Read,
    Write,
}

struct OngoingOutage {
    started_at: Instant,
    logged_at: Instant,
    failures: u64,
    /// If writes failed, a successful read does not end the outage.
    writes_fail: bool,
}

impl OutageLog {
    pub(crate) fn record_failure(
        &self,
        bucket: &str,
        access: BucketAccessKind,
        cause: &(dyn Error + 'static),
    ) {
        let cause = chain(cause);
        match add_failure(&mut self.0.lock(), access, Instant::now()) {
            Some(1) => tracing::warn!(bucket, cause, "the bucket does not answer"),
            Some(failures) => {
                tracing::warn!(bucket, failures, cause, "the bucket still does not answer");
            }
            None => tracing::debug!(bucket, cause, "the bucket does not answer"),
        }
    }

    /// Returns how long the current outage has lasted, or zero if there is none.
    pub(crate) fn duration(&self) -> Duration {
        let outage = self.0.lock();
        outage
            .as_ref()
            .map_or(Duration::ZERO, |outage| outage.started_at.elapsed())
    }

    pub(crate) fn record_success(&self, bucket: &str, access: BucketAccessKind) {
        let is_ended =
            |outage: &mut OngoingOutage| access == BucketAccessKind::Write || !outage.writes_fail;
        if let Some(outage) = self.0.lock().take_if(is_ended) {
            let seconds = outage.started_at.elapsed().as_secs();
            let failures = outage.failures;
            tracing::warn!(bucket, seconds, failures, "the bucket answers again");
        }
    }
}

/// Counts a failure. Returns the total if a log line is due.
fn add_failure(
    state: &mut Option<OngoingOutage>,
    access: BucketAccessKind,
    now: Instant,
) -> Option<u64> {
    let outage = state.get_or_insert(OngoingOutage {
        started_at: now,
        logged_at: now,
        failures: 0,
        writes_fail: false,
    });
    outage.failures += 1;
    outage.writes_fail |= access == BucketAccessKind::Write;
    let is_due = outage.failures == 1 || now - outage.logged_at >= SUMMARY_EVERY;
    is_due.then(|| {
        outage.logged_at = now;
        outage.failures
    })
}

const SUMMARY_EVERY: Duration = Duration::from_mins(10);

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: an outage logged 115 warnings in three minutes.
    #[test]
    fn an_outage_is_logged_at_its_start_and_then_periodically() {
        let mut state = None;
        let start = Instant::now();
        let logged_at = (0..1500).filter_map(|second| {
            let now = start + Duration::from_secs(second);
            Some((
                second,
                add_failure(&mut state, BucketAccessKind::Write, now)?,
            ))
        });
        let logged_at: Vec<(u64, u64)> = logged_at.collect();
        assert_eq!(logged_at, [(0, 1), (600, 601), (1200, 1201)]);
    }

    #[test]
    fn an_outage_of_writes_ends_with_a_write() {
        let outage = OutageLog::default();
        for (access, succeeded, is_ended) in [
            (BucketAccessKind::Write, BucketAccessKind::Read, false),
            (BucketAccessKind::Read, BucketAccessKind::Write, true),
            (BucketAccessKind::Read, BucketAccessKind::Read, true),
        ] {
            add_failure(&mut outage.0.lock(), access, Instant::now());
            outage.record_success("memory", succeeded);
            assert_eq!(
                outage.0.lock().is_none(),
                is_ended,
                "{access:?} {succeeded:?}"
            );
        }
    }
}
