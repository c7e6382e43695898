//! The reasons for which a node keeps a path that another has removed.

use std::collections::HashSet;
use std::time::Instant;

use attic_store::StorePathHash;

/// Why a path is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Needed {
    /// Recently used, referenced by a recently used path, or pinned.
    ByUse,
    /// In the closure of a pin.
    ByPins,
}

/// A cache's unused paths or, for [`Needed::ByPins`], its pinned ones. Cached briefly, since many
/// paths expire at once.
pub(super) type Snapshot = (Instant, HashSet<StorePathHash>);
