//! Remembers the holders from which many nodes have lately fetched the same NAR at once.
//!
//! The nodes of such a crowd divide the sections of a large NAR among themselves, to spare the holder. A small NAR is
//! already on its way before they have found each other. So for small NARs, a holder that lately had a crowd counts as
//! far: this node first queries its neighbours, and waits to hear which sections they intend to fetch.

use std::ops::Range;
use std::time::Duration;

use attic_p2p::fetch::SourceTier;
use attic_p2p::ids::NodeId;

use crate::caches::announced_nar::AnnouncedNar;
use crate::sys::expiring_map::ExpiringSet;

/// The holders that have lately had a crowd, for any NAR.
pub(super) struct CrowdedHolders(ExpiringSet<NodeId>);

impl CrowdedHolders {
    pub(super) fn new() -> Self {
        Self(ExpiringSet::new(CROWDED_FOR, CROWDED_MAX))
    }

    pub(super) fn add(&self, holder: NodeId) {
        self.0.insert(holder);
    }

    /// For a small NAR, changes the tier of crowded holders from `Lan` to `Crowded`, which is far.
    pub(super) fn adjust_tiers(&self, nar: &AnnouncedNar, holders: &mut [(NodeId, SourceTier)]) {
        let (_, len) = nar.file;
        if !SMALL_LEN.contains(&len) {
            return;
        }
        for (node, tier) in holders {
            if *tier == SourceTier::Lan && self.0.contains(node) {
                *tier = SourceTier::Crowded;
            }
        }
    }
}

/// The compressed length of a small NAR. For a shorter NAR, querying the neighbours costs much of what it saves.
pub(super) const SMALL_LEN: Range<u64> = 32 << 10..4 << 20;
const CROWDED_FOR: Duration = Duration::from_secs(5);
const CROWDED_MAX: usize = 64;
