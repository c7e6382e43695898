//! Identifies one particular NAR of a store path, for the requests in which members agree on who keeps a copy of it.

use attic_p2p::record::{NarTag, VersionTag};
use attic_store::{PathInfo, StorePathHash};
use serde::{Deserialize, Serialize};

/// A store path with the short hash (tag) of one of its NARs. A path that is not reproducible has several versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct PathVersion {
    pub(crate) hash: StorePathHash,
    pub(crate) nar: NarTag,
}

impl PathVersion {
    pub(crate) fn of(info: &PathInfo) -> Self {
        Self {
            hash: *info.path.hash(),
            nar: NarTag::of(&info.nar_hash),
        }
    }

    pub(crate) fn tag(self) -> VersionTag {
        VersionTag::new(&self.hash, self.nar)
    }
}
