//! The state of this node's reservation with one relay, and the backoff for retries.

use std::time::{Duration, Instant};

use attic_store::Backoff;
use libp2p::core::transport::ListenerId;

#[derive(Default)]
pub(super) struct RelayReservation {
    /// libp2p requests a reservation by listening on the relay's address. Set while it is requested or granted.
    pub(super) listener: Option<ListenerId>,
    pub(super) is_granted: bool,
    pub(super) retry_at: Option<Instant>,
    failures: u32,
}

impl RelayReservation {
    pub(super) fn back_off(&mut self, now: Instant) {
        // A granted reservation ends with its connection, which may just have been replaced, so it is retried at once.
        if !self.is_granted {
            self.retry_at = Some(now + BACKOFF.pause(self.failures));
            self.failures = self.failures.saturating_add(1);
        }
        self.listener = None;
        self.is_granted = false;
    }
}

const BACKOFF: Backoff = Backoff {
    first: Duration::from_secs(1),
    max: Duration::from_secs(60),
};
