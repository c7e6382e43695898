//! Retry limits and backoff for the client's requests to a node.

use std::time::Duration;

use attic_store::Backoff;

/// How often a failed request is repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RetryPolicy {
    /// Total attempts while the node is reachable but requests fail.
    pub(crate) attempts_max: u32,
    /// Total attempts while the node is unreachable.
    pub(crate) connects_max: u32,
}

impl RetryPolicy {
    /// For interactive use: reports a stopped node immediately.
    pub(crate) const INTERACTIVE: RetryPolicy = RetryPolicy {
        attempts_max: 12,
        connects_max: 2,
    };
    /// For a request that is of no use if it is late.
    pub(crate) const NONE: RetryPolicy = RetryPolicy {
        attempts_max: 1,
        connects_max: 1,
    };
    /// For work in progress: outlasts a node restart.
    pub(crate) const PERSISTENT: RetryPolicy = RetryPolicy {
        attempts_max: 12,
        connects_max: 14,
    };
}

/// The delay after `failed` attempts: `retry_after`, capped at [`RETRY_AFTER_MAX`], plus uniform
/// jitter whose ceiling follows [`BACKOFF`].
///
/// `random` is in 0..1. Jitter keeps clients that failed together from retrying together.
pub(super) fn retry_delay(failed: u32, random: f64, retry_after: Option<Duration>) -> Duration {
    let ceiling = BACKOFF.pause(failed);
    let floor = retry_after.unwrap_or_default().min(RETRY_AFTER_MAX);
    floor + ceiling.mul_f64(random)
}

const BACKOFF: Backoff = Backoff {
    first: Duration::from_millis(25),
    max: Duration::from_secs(4),
};
const RETRY_AFTER_MAX: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_a_limit_and_respect_the_node() {
        let ms = Duration::from_millis;
        let check = |failed, random, floor, expected| {
            let found = retry_delay(failed, random, floor);
            assert_eq!(found, expected, "{failed} {random} {floor:?}");
        };
        check(1, 0.0, None, ms(0));
        check(1, 0.5, None, ms(25));
        check(2, 0.5, None, ms(50));
        check(5, 0.5, None, ms(400));
        check(50, 0.5, None, ms(2000));
        check(u32::MAX, 0.0, None, ms(0));
        check(1, 0.0, Some(ms(7000)), ms(7000));
        check(1, 0.5, Some(Duration::from_hours(24)), ms(30_025));
    }

    /// 30 % of requests fail, and a push makes thousands.
    #[test]
    fn twelve_attempts_survive_thirty_percent_faults() {
        let all_fail = 0.3f64.powi(RetryPolicy::PERSISTENT.attempts_max as i32);
        assert!(all_fail * 10_000.0 < 0.01);
    }
}
