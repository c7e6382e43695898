//! The two sources that race for one NAR: the members (or the bucket), and the public cache that has signed its path.
//!
//! Nodes on one local network share an Internet line, so they take turns with their speed tests, in a queue that each
//! holder keeps.

use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::link::Reachability;
use attic_store::{NarHash, StorePathHash};
use parking_lot::Mutex;

use crate::caches::Cache;
use crate::cluster::context::ClusterContext;
use crate::cluster::exchange::speed_test_queue::SpeedTestPosition;
use crate::fetch::download::remote::RemoteNar;
use crate::fetch::source::RemotePath;
use crate::fetch::source::miss::Miss;
use crate::fetch::source::queue_positions::QueuePositions;
use crate::fetch::source::race::choice::{
    ChoiceInputs, ProgressSample, RaceSide, SpeedMeter, should_fetch,
};
use crate::fetch::source::upstream::UpstreamSource;
use crate::fetch::source::upstream::transfer::DelegationPolicy;

/// Describes both sides of a race, with the speed meter that compares them. The `RaceSourceFinder` creates it.
pub(crate) struct RaceSides {
    pub(super) context: ClusterContext,
    pub(super) queues: Arc<QueuePositions>,
    pub(super) members: Arc<dyn RemoteNar>,
    /// Whether the members' side reads the bucket, and so depends on no particular holder.
    pub(super) is_in_bucket: bool,
    pub(crate) public_cache: Arc<UpstreamSource>,
    pub(super) cache: Arc<Cache>,
    pub(super) path: StorePathHash,
    pub(super) nar: NarHash,
    /// Whether all holders are away or have asked to be a last resort. They are then used if the public cache fails.
    pub(crate) spares_members: bool,
    /// Whether the public cache may be read through a neighbour that fetches the NAR once for the local network.
    pub(super) delegation: DelegationPolicy,
    pub(super) meter: Arc<Mutex<SpeedMeter>>,
}

impl RaceSides {
    /// Returns the inputs for choosing a side, as they are before either side has begun.
    pub(super) fn choice_inputs(&self) -> ChoiceInputs {
        ChoiceInputs {
            ranking: self.meter.lock().ranking(Instant::now()),
            spares_members: self.spares_members,
            ..ChoiceInputs::default()
        }
    }

    /// Returns whether the public cache alone would fetch the NAR now.
    pub(crate) fn prefers_public_cache(&self) -> bool {
        !should_fetch(RaceSide::Members, &self.choice_inputs())
    }

    /// Returns whether no holder has sent anything for [`SILENT_AFTER`], of this NAR or of any other.
    pub(super) fn are_members_silent(&self) -> bool {
        let network = &self.context.network;
        let mut holders = self.members.members().into_iter();
        !self.is_in_bucket && holders.all(|holder| network.link(holder).silence() >= SILENT_AFTER)
    }

    pub(super) fn reachability(&self, side: RaceSide) -> Reachability {
        match side {
            RaceSide::Members => self.members.reachability(),
            RaceSide::PublicCache => self.public_cache.reachability(),
        }
    }

    pub(super) fn measure(&self, sample: &ProgressSample) {
        // Members that get no requests must not count as slow.
        if self.spares_members {
            return;
        }
        let mut meter = self.meter.lock();
        let was_in_speed_test = meter.ranking(sample.until).is_in_speed_test;
        meter.add(sample);
        if meter.needs_queue_position() {
            meter.set_queue_position(self.queue_position());
        }
        let ranking = meter.ranking(sample.until);
        if ranking.is_in_speed_test != was_in_speed_test {
            tracing::debug!(standing = ?ranking, "a speed test begins or ends");
        }
    }

    /// Returns this node's position in the longest queue of the nearest holders.
    fn queue_position(&self) -> SpeedTestPosition {
        let mut holders = self.context.source_tiers(&self.members.members());
        holders.retain(|(_, tier)| tier.is_local());
        holders.sort_by_key(|(_, tier)| *tier);
        holders.truncate(HOLDERS_QUERIED_MAX);
        let positions = holders.iter().filter_map(|(node, _)| self.queues.at(*node));
        positions
            .max_by_key(|position| position.others)
            .unwrap_or_default()
    }

    /// Looks up this version of the path at the public cache. This is cancel safe.
    pub(crate) async fn find_at_public_cache(&self) -> Result<RemotePath, Miss> {
        self.public_cache
            .find_version(&self.cache, self.path, &self.nar, self.delegation)
            .await
    }
}

const HOLDERS_QUERIED_MAX: usize = 4;
/// This elapses before the first speed test can end, so that a side with an outage counts as absent, and not as slow.
pub(super) const SILENT_AFTER: Duration = Duration::from_millis(500);
