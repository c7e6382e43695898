//! Measures the speed of uploads to a bucket, from which their timeouts are computed.

use std::time::Duration;

#[derive(Debug, Default)]
pub(super) struct UplinkMeter {
    bytes_per_second: Option<u64>,
}

impl UplinkMeter {
    /// Records a successful upload. Small uploads are ignored because latency dominates them.
    pub(super) fn record_upload(&mut self, len: usize, took: Duration) {
        if len >= MEASURED_LEN_MIN {
            let millis = took.as_millis().max(1);
            let speed = len as u128 * 1000 / millis;
            self.bytes_per_second = Some(u64::try_from(speed).unwrap_or(u64::MAX));
        }
    }

    /// Discards the measurement after a failed upload, since the link may have changed.
    pub(super) fn reset(&mut self) {
        self.bytes_per_second = None;
    }

    /// The last measured speed. `None` initially and after a failure.
    pub(super) fn bytes_per_second(&self) -> Option<u64> {
        self.bytes_per_second
    }
}

/// The smallest upload that is measured, in bytes.
const MEASURED_LEN_MIN: usize = 128 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_uploads_set_the_speed_and_failures_reset_it() {
        let mut uplink = UplinkMeter::default();
        uplink.record_upload(300, Duration::from_millis(40));
        assert_eq!(uplink.bytes_per_second(), None);
        uplink.record_upload(1_000_000, Duration::from_secs(10));
        uplink.record_upload(300, Duration::from_millis(40));
        assert_eq!(uplink.bytes_per_second(), Some(100_000));
        uplink.record_upload(1_000_000, Duration::ZERO);
        assert_eq!(uplink.bytes_per_second(), Some(1_000_000_000));
        uplink.reset();
        assert_eq!(uplink.bytes_per_second(), None);
    }
}
