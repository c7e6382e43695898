//! The store paths of the simulated caches, and their versions.

use std::fmt;

use attic_p2p::ids::CacheId;
use attic_p2p::record::{NarTag, PathRecord, PromiseRecord, VersionTag};
use attic_store::StorePathHash;

use crate::credentials::ClusterCredentials;

/// A path of a cache. Paths with the same number have the same builds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SimulatedPath {
    pub(super) cache: CacheId,
    pub(super) number: usize,
    pub(super) hash: StorePathHash,
}

impl SimulatedPath {
    pub(super) fn new(
        credentials: &ClusterCredentials,
        cache: CacheId,
        number: usize,
    ) -> SimulatedPath {
        let hash = *credentials.path(number, 1).info.path.hash();
        SimulatedPath {
            cache,
            number,
            hash,
        }
    }

    pub(super) fn version(self, record: &PathRecord) -> SimulatedVersion {
        SimulatedVersion {
            path: self,
            nar: NarTag::of(&record.info.nar_hash),
        }
    }
}

impl fmt::Display for SimulatedPath {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:.4}/{}", self.cache.to_string(), self.number)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SimulatedVersion {
    pub(super) path: SimulatedPath,
    pub(super) nar: NarTag,
}

impl SimulatedVersion {
    pub(super) fn tag(self) -> VersionTag {
        VersionTag::new(&self.path.hash, self.nar)
    }

    pub(super) fn promises(self) -> PromiseRecord {
        PromiseRecord {
            cache: self.path.cache,
            versions: vec![self.tag()],
        }
    }
}

impl fmt::Display for SimulatedVersion {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{} as {:02x?}",
            self.path,
            &self.nar.as_bytes()[..2]
        )
    }
}
