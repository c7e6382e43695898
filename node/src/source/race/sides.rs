//! The two sources of one NAR.

use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_store::{NarHash, StorePathHash};
use futures::StreamExt;
use parking_lot::Mutex;

use crate::caches::Cache;
use crate::cluster::network::request::EnterCrowd;
use crate::cluster::requests::finder::Finder;
use crate::download::remote::RemoteNar;
use crate::exchange::crowd::CrowdPlace;
use crate::source::RemotePath;
use crate::source::race::choice::{Meter, Sample, Side, Situation, should_fetch};
use crate::source::upstream::Upstreams;
use crate::source::upstream::transfer::Delegation;
use crate::sys::task::spawn;

pub(crate) struct Sides {
    pub(super) finder: Arc<Finder>,
    pub(super) members: Arc<dyn RemoteNar>,
    /// Whether the members' side reads the bucket, and so depends on no particular holder.
    pub(super) is_in_bucket: bool,
    pub(crate) public_cache: Arc<Upstreams>,
    pub(super) cache: Arc<Cache>,
    pub(super) path: StorePathHash,
    pub(super) nar: NarHash,
    pub(crate) spares_members: bool,
    pub(super) delegation: Delegation,
    pub(super) meter: Arc<Mutex<Meter>>,
}

impl Sides {
    /// Before either side has begun.
    pub(super) fn situation(&self) -> Situation {
        Situation {
            standing: self.meter.lock().standing(Instant::now()),
            spares_members: self.spares_members,
            ..Situation::default()
        }
    }

    /// Whether the public cache alone would fetch the NAR now.
    pub(crate) fn prefers_public_cache(&self) -> bool {
        !should_fetch(Side::Members, &self.situation())
    }

    /// Whether no holder is connected, or none has answered for [`SILENT_AFTER`].
    pub(super) fn are_members_silent(&self) -> bool {
        let network = &self.finder.context.network;
        let holders = self.members.members();
        !self.is_in_bucket
            && holders
                .into_iter()
                .all(|holder| network.link(holder).is_silent(SILENT_AFTER))
    }

    /// Gives the meter the progress of this NAR.
    pub(super) fn measure(&self, sample: &Sample) {
        // Members that are not asked have not lost.
        if self.spares_members {
            return;
        }
        let mut meter = self.meter.lock();
        update(&mut meter, |meter| meter.add(sample));
        if meter.begin_count() {
            // It outlives this NAR, up to the deadline of its request.
            spawn(self.count_crowd());
        }
    }

    /// Asks the nearest holders how many others download from them, and tells the meter.
    fn count_crowd(&self) -> impl Future<Output = ()> + use<> {
        let finder = Arc::clone(&self.finder);
        let members = Arc::clone(&self.members);
        let meter = Arc::clone(&self.meter);
        async move {
            let mut holders = finder.context.source_tiers(&members.members());
            holders.retain(|(_, tier)| tier.is_local());
            holders.sort_by_key(|(_, tier)| *tier);
            let asked: Vec<_> = holders
                .iter()
                .take(HOLDERS_ASKED_MAX)
                .map(|(node, _)| *node)
                .collect();
            let mut answers = finder.context.call_each(&asked, EnterCrowd);
            let mut place = CrowdPlace::default();
            while place.others == 0
                && let Some((_, answer)) = answers.next().await
            {
                place = answer.unwrap_or_default();
            }
            update(&mut meter.lock(), |meter| meter.set_crowd(place));
        }
    }

    /// Asks the public cache for this build of the path. Cancel safe.
    pub(crate) async fn at_public_cache(&self) -> Option<RemotePath> {
        self.public_cache
            .build(&self.cache, self.path, &self.nar, self.delegation)
            .await
    }
}

/// Changes a meter, and logs the start or end of a speed test.
fn update(meter: &mut Meter, change: impl FnOnce(&mut Meter)) {
    let now = Instant::now();
    let was_in_speed_test = meter.standing(now).is_in_speed_test;
    change(meter);
    let standing = meter.standing(now);
    if standing.is_in_speed_test != was_in_speed_test {
        tracing::debug!(?standing, "a speed test begins or ends");
    }
}

const HOLDERS_ASKED_MAX: usize = 4;
/// Shorter than the first speed test with its wait, so that an outage is noticed before it decides one.
pub(super) const SILENT_AFTER: Duration = Duration::from_millis(500);
