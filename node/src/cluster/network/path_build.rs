//! Names what a promise is about.

use attic_p2p::record::{BuildTag, NarTag};
use attic_store::{PathInfo, StorePathHash};
use serde::{Deserialize, Serialize};

/// One build of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Build {
    pub(crate) hash: StorePathHash,
    pub(crate) nar: NarTag,
}

impl Build {
    pub(crate) fn of(info: &PathInfo) -> Build {
        Build {
            hash: *info.path.hash(),
            nar: NarTag::of(&info.nar_hash),
        }
    }

    pub(crate) fn tag(self) -> BuildTag {
        BuildTag::of(&self.hash, self.nar)
    }
}
