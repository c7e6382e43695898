//! Remembers the paths that clients looked up but did not fetch, as in a dry run or an interrupted build. Nix caches
//! their narinfos, so its next run requests only the NARs. This module is pure: time is an argument.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_store::{NarHash, StorePathHash};
use parking_lot::Mutex;

use crate::sys::recent::{Recent, recent};

/// Identifies a client by the local id of the cache and its IP address.
pub(super) type Asker = (u32, Option<IpAddr>);

/// Maps each unfetched NAR of a client to all paths that the same run of Nix left unfetched.
pub(super) struct Lookups(Recent<(Asker, NarHash), Arc<Mutex<Vec<StorePathHash>>>>);

impl Lookups {
    pub(super) fn new() -> Lookups {
        Lookups(recent(REMEMBERED_FOR, PATHS_MAX))
    }

    /// Records that a run of Nix has ended without fetching these paths.
    pub(super) fn remember(
        &mut self,
        asker: Asker,
        paths: &[(StorePathHash, NarHash)],
        now: Instant,
    ) {
        let run = Arc::new(Mutex::new(paths.iter().map(|(hash, _)| *hash).collect()));
        for (_, nar) in paths {
            self.0.keep((asker, *nar), Arc::clone(&run), 1, now);
        }
    }

    /// Returns the paths that were looked up together with a NAR. The paths of each run are returned only once.
    pub(super) fn take(&self, asker: Asker, nar: NarHash, now: Instant) -> Vec<StorePathHash> {
        let run = self.0.find(&(asker, nar), now);
        run.map(|run| std::mem::take(&mut *run.lock()))
            .unwrap_or_default()
    }
}

const REMEMBERED_FOR: Duration = Duration::from_secs(2 * 3600);
/// This is about as many paths as all plans can contain. They take 5 MiB.
const PATHS_MAX: usize = 16 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nar_brings_back_its_own_run_once_and_for_a_while() {
        let path = |number| {
            (
                StorePathHash::from_bytes([number; 20]),
                NarHash::from_bytes([number; 32]),
            )
        };
        let now = Instant::now();
        let asker = (1, None);
        let mut lookups = Lookups::new();
        lookups.remember(asker, &[path(1), path(2)], now);
        lookups.remember(asker, &[path(3)], now);
        assert_eq!(lookups.take(asker, path(4).1, now), []);
        assert_eq!(lookups.take((2, None), path(1).1, now), []);
        assert_eq!(lookups.take(asker, path(2).1, now), [path(1).0, path(2).0]);
        assert_eq!(lookups.take(asker, path(1).1, now), []);
        assert_eq!(lookups.take(asker, path(3).1, now + REMEMBERED_FOR), []);
    }
}
