//! Measures the speed of uploads to a bucket, from which their timeouts are computed.

use std::time::Duration;

/// The speed of an upload, in bytes a second. `None` for a small one, because latency dominates it.
pub(super) fn upload_speed(len: usize, took: Duration) -> Option<u64> {
    let speed = len as u128 * 1000 / took.as_millis().max(1);
    (len >= MEASURED_LEN_MIN).then(|| u64::try_from(speed).unwrap_or(u64::MAX))
}

/// The smallest upload that is measured, in bytes.
const MEASURED_LEN_MIN: usize = 128 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_uploads_are_measured() {
        let speed = |len, millis| upload_speed(len, Duration::from_millis(millis));
        assert_eq!(speed(300, 40), None);
        assert_eq!(speed(1_000_000, 10_000), Some(100_000));
        assert_eq!(speed(1_000_000, 0), Some(1_000_000_000));
    }
}
