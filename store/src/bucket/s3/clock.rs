//! Measures how far the S3 server's clock is from this machine's, using the `Date` header of its responses.

use std::sync::Arc;
use std::time::SystemTime;

use aws_sdk_s3::config::interceptors::BeforeDeserializationInterceptorContextRef;
use aws_sdk_s3::config::{ConfigBag, Intercept, RuntimeComponents};
use aws_sdk_s3::error::BoxError;
use aws_sdk_s3::primitives::{DateTime, DateTimeFormat};

use crate::lock::Mutex;

/// The clock offset in the `Date` header of the server's last response.
#[derive(Clone, Debug, Default)]
pub(super) struct ServerClock(Arc<Mutex<Option<i64>>>);

impl ServerClock {
    /// Seconds the server's clock is ahead. `None` before the first response.
    pub(super) fn ahead_seconds(&self) -> Option<i64> {
        *self.0.lock()
    }

    fn record_date(&self, date: &str) {
        if let Ok(server) = DateTime::from_str(date, DateTimeFormat::HttpDate) {
            *self.0.lock() = Some(server.secs() - DateTime::from(SystemTime::now()).secs());
        }
    }
}

impl Intercept for ServerClock {
    fn name(&self) -> &'static str {
        "ServerClock"
    }

    fn read_before_deserialization(
        &self,
        context: &BeforeDeserializationInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        if let Some(date) = context.response().headers().get("date") {
            self.record_date(date);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_is_read_from_dates_and_from_nothing_else() {
        let clock = ServerClock::default();
        clock.record_date("yesterday");
        assert_eq!(clock.ahead_seconds(), None);
        clock.record_date("Fri, 01 Jan 2100 00:00:00 GMT");
        assert!(clock.ahead_seconds() > Some(365 * 86_400));
    }
}
