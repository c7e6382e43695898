//! Reservations with relays, and their retries.

use std::time::{Duration, Instant};

use attic_store::Backoff;
use libp2p::Multiaddr;
use libp2p::core::transport::ListenerId;

use crate::dialer::split;
use crate::ids::NodeId;

/// A reservation with a configured relay.
#[derive(Debug)]
pub(super) struct Reservation {
    pub(super) relay: NodeId,
    /// The relay's address, including its peer id.
    pub(super) address: Multiaddr,
    /// Set while the reservation is requested or granted.
    pub(super) listener: Option<ListenerId>,
    pub(super) retry_at: Option<Instant>,
    pub(super) failures: u32,
}

impl Reservation {
    /// One reservation per relay. Skips addresses without a peer id.
    pub(super) fn of_all(relays: &[Multiaddr]) -> Vec<Reservation> {
        let named = relays.iter().filter_map(|address| {
            let (relay, _) = split(address)?;
            Some(Reservation {
                relay: relay?,
                address: address.clone(),
                listener: None,
                retry_at: None,
                failures: 0,
            })
        });
        named.collect()
    }

    pub(super) fn back_off(&mut self, now: Instant) {
        let pause = BACKOFF.pause(self.failures);
        self.failures = self.failures.saturating_add(1);
        self.listener = None;
        self.retry_at = Some(now + pause);
    }
}

/// Retry delay for a reservation. Doubles with each failure.
const BACKOFF: Backoff = Backoff {
    first: Duration::from_secs(1),
    max: Duration::from_secs(60),
};
