//! Remembers Nix's latest fetches, so that the savings statistics count retries and range requests as one fetch, and
//! the outputs of one derivation as one build.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_store::{NarHash, StorePathHash};
use parking_lot::Mutex;

use crate::sys::expiring_map::{ExpiringMap, expiring_map};

/// The client's address; `None` for a unix socket.
pub(crate) type ClientIp = Option<IpAddr>;

/// The fetches of the last ten minutes, by client. `service/savings.rs` checks them to count nothing twice.
pub(crate) struct RecentFetches {
    /// The NARs whose first byte a client has requested.
    begun: Mutex<ExpiringMap<(ClientIp, NarHash), ()>>,
    counted: Mutex<ExpiringMap<(ClientIp, StorePathHash), ()>>,
    pub(crate) builds: Mutex<AvoidedBuilds>,
}

impl RecentFetches {
    pub(crate) fn new() -> Self {
        Self {
            begun: Mutex::new(expiring_map(TTL, LEN_MAX)),
            counted: Mutex::new(expiring_map(TTL, LEN_MAX)),
            builds: Mutex::default(),
        }
    }

    /// Records a request for a NAR from `offset` to its end. Returns whether the client will then have all of it, which
    /// is assumed if it starts at 0 or resumes a recent request that did.
    pub(crate) fn begin(&self, client: ClientIp, nar: NarHash, offset: u64, now: Instant) -> bool {
        let mut begun = self.begun.lock();
        let is_complete = offset == 0 || begun.find(&(client, nar), now).is_some();
        if is_complete {
            begun.insert((client, nar), (), 1, now);
        }
        is_complete
    }

    /// Marks a path as counted. Returns false if it was counted for this client recently.
    pub(crate) fn try_count(&self, client: ClientIp, hash: StorePathHash, now: Instant) -> bool {
        let mut counted = self.counted.lock();
        let is_new = counted.find(&(client, hash), now).is_none();
        if is_new {
            counted.insert((client, hash), (), 1, now);
        }
        is_new
    }
}

/// The builds that clients have recently avoided by fetching one or more of their outputs.
#[derive(Default)]
pub(crate) struct AvoidedBuilds {
    /// By rising number, so the oldest is first.
    builds: BTreeMap<u64, AvoidedBuild>,
    /// For each client and derivation, the numbers of the builds that may belong to it.
    by_deriver: HashMap<(ClientIp, StorePathHash), Vec<u64>>,
    last_number: u64,
}

/// One build that a client has avoided, with the outputs that it has fetched so far.
#[derive(Clone)]
pub(crate) struct AvoidedBuild {
    client: ClientIp,
    at: Instant,
    /// The build is of one of these derivations. A NAR does not show which, if several produce the same one.
    derivers: BTreeSet<StorePathHash>,
    nars: BTreeSet<NarHash>,
    /// This has its own lock, so that reading a build's time blocks only the other outputs of that build.
    pub(crate) counted: Arc<Mutex<CountedInSavings>>,
}

/// Whether a build was added to the savings yet, and with its build time or without.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum CountedInSavings {
    #[default]
    NotCounted,
    WithoutTime,
    WithTime,
}

impl AvoidedBuilds {
    /// Records a fetch of an output of one of the `derivers`, and returns its build: a recent one, whose possible
    /// derivations this narrows down, or else a new one. Expired builds are dropped first.
    pub(crate) fn record_output(
        &mut self,
        client: ClientIp,
        nar: NarHash,
        derivers: BTreeSet<StorePathHash>,
        now: Instant,
    ) -> AvoidedBuild {
        while let Some((&oldest, build)) = self.builds.first_key_value()
            && now - build.at >= TTL
        {
            self.remove(oldest);
        }
        if let Some(number) = self.find(client, nar, &derivers)
            && let Some(mut build) = self.remove(number)
        {
            build.derivers.retain(|deriver| derivers.contains(deriver));
            build.nars.insert(nar);
            self.insert(number, build.clone());
            return build;
        }
        if self.builds.len() >= LEN_MAX
            && let Some((&oldest, _)) = self.builds.first_key_value()
        {
            self.remove(oldest);
        }
        let build = AvoidedBuild {
            client,
            at: now,
            derivers,
            nars: BTreeSet::from([nar]),
            counted: Arc::default(),
        };
        self.last_number += 1;
        self.insert(self.last_number, build.clone());
        build
    }

    /// Returns the key in `builds` of the latest build that the fetch can belong to.
    fn find(
        &self,
        client: ClientIp,
        nar: NarHash,
        derivers: &BTreeSet<StorePathHash>,
    ) -> Option<u64> {
        derivers
            .iter()
            .filter_map(|deriver| self.by_deriver.get(&(client, *deriver)))
            .flatten()
            .copied()
            // Many derivations, such as checks, have the same empty output. Each fetch of it saves another build.
            .filter(|number| derivers.len() == 1 || !self.builds[number].nars.contains(&nar))
            .max()
    }

    fn insert(&mut self, number: u64, build: AvoidedBuild) {
        for deriver in &build.derivers {
            let key = (build.client, *deriver);
            self.by_deriver.entry(key).or_default().push(number);
        }
        self.builds.insert(number, build);
    }

    fn remove(&mut self, number: u64) -> Option<AvoidedBuild> {
        let build = self.builds.remove(&number)?;
        for deriver in &build.derivers {
            let key = (build.client, *deriver);
            let numbers = self.by_deriver.entry(key).or_default();
            numbers.retain(|other| *other != number);
            if numbers.is_empty() {
                self.by_deriver.remove(&key);
            }
        }
        Some(build)
    }
}

impl AvoidedBuild {
    /// Returns the build's derivation, or `None` while it could be any of several.
    pub(crate) fn deriver(&self) -> Option<&StorePathHash> {
        if self.derivers.len() == 1 {
            self.derivers.first()
        } else {
            None
        }
    }
}

/// Nix abandons a silent download after five minutes and then retries, so entries must last longer than that.
const TTL: Duration = Duration::from_mins(10);
const LEN_MAX: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fetch_counts_once_and_only_if_it_began_at_the_first_byte() {
        let fetches = RecentFetches::new();
        let nar = NarHash::of(b"nar");
        let now = Instant::now();
        assert!(!fetches.begin(None, nar, 100, now), "a range by itself");
        assert!(fetches.begin(None, nar, 0, now));
        assert!(
            fetches.begin(None, nar, 100, now),
            "the rest of a broken one"
        );
        let path = StorePathHash::from_bytes([1; 20]);
        assert!(fetches.try_count(None, path, now));
        assert!(!fetches.try_count(None, path, now), "a retry");
        assert!(fetches.try_count(None, path, now + TTL));
    }

    #[test]
    fn the_outputs_of_a_build_count_once_in_either_order() {
        // Each fetch has its NAR and the derivations that have built that. 0 is an unknown one.
        let check = |fetches: &[(&str, &[u8])], expected: &[u8]| {
            for is_reversed in [false, true] {
                let mut fetches = fetches.to_vec();
                if is_reversed {
                    fetches.reverse();
                }
                let mut builds = AvoidedBuilds::default();
                for (nar, derivers) in &fetches {
                    let derivers = derivers.iter().map(|&n| StorePathHash::from_bytes([n; 20]));
                    let nar = NarHash::of(nar.as_bytes());
                    builds.record_output(None, nar, derivers.collect(), Instant::now());
                }
                let number =
                    |build: &AvoidedBuild| build.deriver().map_or(0, |hash| hash.as_bytes()[0]);
                let mut counted: Vec<u8> = builds.builds.values().map(number).collect();
                counted.sort_unstable();
                assert_eq!(counted, expected, "{fetches:?}");
            }
        };
        check(&[("man", &[1, 2, 3]), ("out", &[3])], &[3]);
        check(&[("man", &[1, 2]), ("doc", &[2, 3])], &[2]);
        check(&[("man", &[1, 2]), ("doc", &[1, 2])], &[0]);
        check(&[("man", &[1, 2]), ("other", &[3])], &[0, 3]);
        check(&[("empty", &[1, 2]), ("empty", &[1, 2])], &[0, 0]);
        check(&[("empty", &[1]), ("empty", &[1])], &[1]);
        let man = ("man", &[1, 2][..]);
        check(&[man, ("old", &[1]), man, ("new", &[2])], &[1, 2]);
    }

    #[test]
    fn old_builds_are_forgotten_with_their_derivers() {
        let mut builds = AvoidedBuilds::default();
        let nar = NarHash::of(b"nar");
        let start = Instant::now();
        let deriver = |number: usize| {
            let mut bytes = [0; 20];
            bytes[..8].copy_from_slice(&(number as u64).to_le_bytes());
            BTreeSet::from([StorePathHash::from_bytes(bytes)])
        };
        for number in 0..=LEN_MAX {
            builds.record_output(None, nar, deriver(number), start);
        }
        assert_eq!(builds.builds.len(), LEN_MAX);
        assert_eq!(builds.by_deriver.len(), LEN_MAX);
        assert_eq!(builds.find(None, nar, &deriver(0)), None);
        builds.record_output(None, nar, deriver(1), start + TTL);
        assert_eq!(builds.builds.len(), 1);
        assert_eq!(builds.by_deriver.len(), 1);
    }
}
