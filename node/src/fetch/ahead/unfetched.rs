//! Remembers the paths that clients looked up but did not fetch, as in a dry run or an interrupted build. Nix caches
//! their narinfos, so its next run requests only the NARs. The first such request recalls the other paths, which the
//! node can then download ahead of Nix. This module is pure: time is an argument.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_store::{NarHash, StorePathHash};
use parking_lot::Mutex;

use crate::sys::expiring_map::{ExpiringMap, expiring_map};

/// Identifies a client by the local id of the cache and its IP address.
pub(super) type ClientKey = (u32, Option<IpAddr>);

/// Maps each unfetched NAR of a client to all paths that the same run of Nix left unfetched.
pub(super) struct UnfetchedPaths(ExpiringMap<(ClientKey, NarHash), Arc<Mutex<Vec<StorePathHash>>>>);

impl UnfetchedPaths {
    pub(super) fn new() -> Self {
        Self(expiring_map(REMEMBERED_FOR, PATHS_MAX))
    }

    /// Records that a run of Nix has ended without fetching these paths.
    pub(super) fn remember(
        &mut self,
        client: ClientKey,
        paths: &[(StorePathHash, NarHash)],
        now: Instant,
    ) {
        let run = Arc::new(Mutex::new(paths.iter().map(|(hash, _)| *hash).collect()));
        for (_, nar) in paths {
            // Each entry has a weight of 1, so that the map's limit counts paths.
            self.0.insert((client, *nar), Arc::clone(&run), 1, now);
        }
    }

    /// Returns the paths that were looked up together with a NAR. The paths of each run are returned only once.
    pub(super) fn take(&self, client: ClientKey, nar: NarHash, now: Instant) -> Vec<StorePathHash> {
        let run = self.0.find(&(client, nar), now);
        run.map(|run| std::mem::take(&mut *run.lock()))
            .unwrap_or_default()
    }
}

const REMEMBERED_FOR: Duration = Duration::from_hours(2);
/// This is about as many paths as the node can plan to prefetch for all clients together. They take 5 MiB.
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
        let client = (1, None);
        let mut unfetched = UnfetchedPaths::new();
        unfetched.remember(client, &[path(1), path(2)], now);
        unfetched.remember(client, &[path(3)], now);
        assert_eq!(unfetched.take(client, path(4).1, now), []);
        assert_eq!(unfetched.take((2, None), path(1).1, now), []);
        assert_eq!(
            unfetched.take(client, path(2).1, now),
            [path(1).0, path(2).0]
        );
        assert_eq!(unfetched.take(client, path(1).1, now), []);
        assert_eq!(unfetched.take(client, path(3).1, now + REMEMBERED_FOR), []);
    }
}
