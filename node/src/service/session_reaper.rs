//! Ends idle push sessions.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::keeper::collect::LOOK_INTERVAL;
use crate::service::Services;
use crate::sys::worker::Worker;
use crate::transfer::offer::is_near_cap;

/// Ends idle push sessions.
pub(crate) struct SessionReaper {
    services: Arc<Services>,
}

impl SessionReaper {
    pub(crate) fn new(services: Arc<Services>) -> SessionReaper {
        SessionReaper { services }
    }
}

impl Worker for SessionReaper {
    const NAME: &'static str = "session reaper";
    type Error = Infallible;

    async fn step(&mut self) -> Result<Duration, Infallible> {
        let (now, sessions) = (Instant::now(), &self.services.sessions);
        let expired = match is_near_cap(&self.services.local.store) {
            true => sessions.expire_abandoned(now),
            false => sessions.expire(now),
        };
        self.services
            .local
            .metrics
            .push
            .sessions_expired
            .inc_by(expired as u64);
        let often = self.services.local.config.push.session_idle / 4;
        Ok(often.clamp(Duration::from_millis(10), LOOK_INTERVAL))
    }
}
