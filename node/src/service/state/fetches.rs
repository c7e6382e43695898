//! Remembers Nix's latest fetches, so that its retries and ranges count as one.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use attic_store::{NarHash, StorePathHash};
use parking_lot::Mutex;

use crate::sys::recent::{Recent, recent};

/// `None` for a unix socket.
pub(crate) type ClientIp = Option<IpAddr>;

pub(crate) struct Fetches {
    /// The NARs whose first byte a client has asked for.
    begun: Mutex<Recent<(ClientIp, NarHash), ()>>,
    /// The paths and derivations that were counted. A derivation may have several outputs.
    counted: Mutex<Recent<(ClientIp, StorePathHash), ()>>,
}

impl Fetches {
    pub(crate) fn new() -> Fetches {
        Fetches {
            begun: Mutex::new(recent(REMEMBERED_FOR, LEN_MAX)),
            counted: Mutex::new(recent(REMEMBERED_FOR, LEN_MAX)),
        }
    }

    /// Notes a request for a NAR from `offset` to its end. Returns whether the client will then have
    /// all of it.
    pub(crate) fn begin(&self, client: ClientIp, nar: NarHash, offset: u64, now: Instant) -> bool {
        let mut begun = self.begun.lock();
        let is_whole = offset == 0 || begun.find(&(client, nar), now).is_some();
        if is_whole {
            begun.keep((client, nar), (), 1, now);
        }
        is_whole
    }

    /// Returns false if this path or derivation was counted for the client a moment ago.
    pub(crate) fn count(&self, client: ClientIp, hash: StorePathHash, now: Instant) -> bool {
        let mut counted = self.counted.lock();
        let is_new = counted.find(&(client, hash), now).is_none();
        if is_new {
            counted.keep((client, hash), (), 1, now);
        }
        is_new
    }
}

/// Nix gives a silent download up after five minutes, and then tries again.
const REMEMBERED_FOR: Duration = Duration::from_secs(10 * 60);
const LEN_MAX: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fetch_counts_once_and_only_if_it_began_at_the_first_byte() {
        let fetches = Fetches::new();
        let nar = NarHash::of(b"nar");
        let now = Instant::now();
        assert!(!fetches.begin(None, nar, 100, now), "a range by itself");
        assert!(fetches.begin(None, nar, 0, now));
        assert!(
            fetches.begin(None, nar, 100, now),
            "the rest of a broken one"
        );
        let path = StorePathHash::from_bytes([1; 20]);
        assert!(fetches.count(None, path, now));
        assert!(!fetches.count(None, path, now), "a retry");
        assert!(fetches.count(None, path, now + REMEMBERED_FOR));
    }
}
