//! A worker that ends idle push sessions. When the store is short of space, it uses the shorter idle limit for
//! abandoned sessions.

use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_store::CapThreshold;

use crate::jobs::gc::collect::POLL_INTERVAL;
use crate::service::Services;
use crate::sys::worker::Worker;

pub(crate) struct SessionReaper(pub(crate) Arc<Services>);

impl Worker for SessionReaper {
    type Error = !;

    fn name(&self) -> &'static str {
        "session reaper"
    }

    async fn step(&mut self) -> Result<Duration, !> {
        let local = &self.0.local;
        let sessions = &self.0.pushes.sessions;
        let expired = if local.store.bytes_above(CapThreshold::ShortOfSpace) > 0 {
            sessions.expire_abandoned(Instant::now())
        } else {
            sessions.expire(Instant::now())
        };
        local.metrics.push.sessions_expired.inc_by(expired as u64);
        let interval = local.config.push.session_idle / 4;
        Ok(interval.clamp(Duration::from_millis(10), POLL_INTERVAL))
    }
}
