//! Remembers Nix's latest fetches, so that its retries and ranges count as one.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use attic_store::{NarHash, StorePathHash};
use parking_lot::Mutex;

use crate::sys::recent::{Recent, recent};

/// `None` for a unix socket.
pub(crate) type ClientIp = Option<IpAddr>;

/// Several paths may have one NAR. The URL names the path only if it may come from a Nix store or an upstream.
pub(crate) type FetchKey = (ClientIp, NarHash, Option<StorePathHash>);

pub(crate) struct Fetches {
    /// With whether the last byte was sent.
    nars: Mutex<Recent<FetchKey, bool>>,
    /// The derivations that were counted. Each may have several outputs.
    builds: Mutex<Recent<(ClientIp, StorePathHash), ()>>,
}

impl Fetches {
    pub(crate) fn new() -> Fetches {
        Fetches {
            nars: Mutex::new(recent(REMEMBERED_FOR, LEN_MAX)),
            builds: Mutex::new(recent(REMEMBERED_FOR, LEN_MAX)),
        }
    }

    /// Notes a request for a NAR from `offset` to its end. Returns whether it can complete a fetch.
    pub(crate) fn begin(&self, key: FetchKey, offset: u64, now: Instant) -> bool {
        let mut nars = self.nars.lock();
        let can_complete = match nars.find(&key, now) {
            Some(is_complete) => !is_complete,
            None => offset == 0,
        };
        if can_complete {
            nars.keep(key, false, 1, now);
        }
        can_complete
    }

    /// Returns false if another request has completed it.
    pub(crate) fn complete(&self, key: FetchKey, now: Instant) -> bool {
        let mut nars = self.nars.lock();
        let is_new = nars.find(&key, now) != Some(&true);
        nars.keep(key, true, 1, now);
        is_new
    }

    /// Returns false if the client has just fetched another output of the derivation.
    pub(crate) fn add_build(&self, client: ClientIp, deriver: StorePathHash, now: Instant) -> bool {
        let mut builds = self.builds.lock();
        let is_new = builds.find(&(client, deriver), now).is_none();
        if is_new {
            builds.keep((client, deriver), (), 1, now);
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
        let key = (None, NarHash::of(b"nar"), None);
        let now = Instant::now();
        assert!(!fetches.begin(key, 100, now), "a range by itself");
        assert!(fetches.begin(key, 0, now));
        assert!(fetches.begin(key, 100, now), "the rest of a broken one");
        assert!(fetches.complete(key, now));
        assert!(
            !fetches.complete(key, now) && !fetches.begin(key, 0, now),
            "a retry"
        );
        assert!(fetches.begin(key, 0, now + REMEMBERED_FOR));
    }
}
