//! Lets two *sides* race for a NAR: the members or the cluster's S3 bucket on one side, and on the other the upstream
//! or [public cache](crate::fetch::source::public_caches) that has signed the path. The faster side delivers.
//!
//! [`sides`] describes both, and [`choice`] measures them and decides. [`running`] follows that decision with a
//! download for each side, which [`reader`] and [`splice`] join into one response. This works only for the uncompressed
//! NAR, because the sides compress differently.
//!
//! A public cache learns of a path only if its key has signed the path, and only when it is to deliver the NAR.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::fetch::SourceTier;
use attic_p2p::link::{PROBE_INTERVAL, Reachability};
use attic_store::{NarHash, PathInfo, PublicKey, StorePathHash};
use parking_lot::Mutex;
use tokio::time::timeout;
use url::Url;

use crate::api::diagnosis::MissReason;
use crate::caches::Cache;
use crate::cluster::context::ClusterContext;
use crate::cluster::member::Member;
use crate::cluster::provenance::is_upstream;
use crate::cluster::requests::finder::PathFinder;
use crate::fetch::source::miss::Miss;
use crate::fetch::source::public_caches::PublicCacheFinder;
use crate::fetch::source::queue_positions::QueuePositions;
use crate::fetch::source::race::choice::{HolderDistance, SpeedMeter};
use crate::fetch::source::race::sides::RaceSides;
use crate::fetch::source::upstream::UpstreamSource;
use crate::fetch::source::upstream::transfer::DelegationPolicy;
use crate::fetch::source::{NarQuery, RemotePath};
use crate::metrics::Origin;
use crate::sys::expiring_map::{ExpiringMap, expiring_map};
use crate::sys::task::blocking;

mod choice;
pub(crate) mod reader;
pub(crate) mod running;
pub(crate) mod sides;
mod splice;

/// Decides whether the members that have a requested path can race, and against which public cache or upstream.
pub(crate) struct RaceSourceFinder {
    context: ClusterContext,
    finder: Arc<PathFinder>,
    queues: Arc<QueuePositions>,
    upstreams: Arc<UpstreamSource>,
    public_caches: PublicCacheFinder,
    meters: Mutex<HashMap<SpeedMeterKey, Arc<Mutex<SpeedMeter>>>>,
    /// The public caches' keys that have signed each narinfo that was served to this machine's Nix. Nix remembers the
    /// narinfo, and may request its NAR after all holders have gone. The keys then lead to the public cache.
    served: Mutex<ExpiringMap<ServedNarinfoKey, Vec<Arc<PublicKey>>>>,
}

/// The local id of a cache, a path, and the hash of its NAR.
type ServedNarinfoKey = (u32, StorePathHash, NarHash);

/// The URL of a public cache (`None` for the configured upstreams), and the distance of the members that it races.
type SpeedMeterKey = (Option<Url>, HolderDistance);

impl RaceSourceFinder {
    pub(crate) fn new(
        member: &Member,
        queues: Arc<QueuePositions>,
        upstreams: Arc<UpstreamSource>,
    ) -> Self {
        let local = Arc::clone(&member.context.local);
        Self {
            public_caches: PublicCacheFinder::new(local, Arc::clone(&upstreams)),
            meters: Mutex::default(),
            served: Mutex::new(expiring_map(SERVED_FOR, SERVED_MAX)),
            context: member.context.clone(),
            finder: Arc::clone(&member.finder),
            queues,
            upstreams,
        }
    }

    /// Returns both sides of a path for a client on this machine, if the path has two. This sends no request.
    pub(crate) async fn sources_for_own_client(
        &self,
        cache: &Arc<Cache>,
        path: &RemotePath,
    ) -> Option<RaceSides> {
        if !is_in_cluster(path) {
            return None;
        }
        if self.is_from_upstream(cache, &path.info) {
            return self.sides(cache, path, Arc::clone(&self.upstreams)).await;
        }
        let served = self.served_keys(cache, *path.info.path.hash(), path.info.nar_hash);
        let keys = served.unwrap_or_else(|| self.public_caches.signing_keys_of(&path.info));
        let public_cache = self.public_caches.open_for_keys(cache, keys).await?;
        self.sides(cache, path, public_cache).await
    }

    /// Returns both sides for a client whose nix.conf is unknown, so only upstreams can race. There is no race if a
    /// member on the local network has the compressed NAR (`file`), which is better for that client than a plain one.
    pub(crate) async fn sources_for_other_client(
        &self,
        cache: &Arc<Cache>,
        path: &RemotePath,
    ) -> Option<RaceSides> {
        if !is_in_cluster(path) || !self.is_from_upstream(cache, &path.info) {
            return None;
        }
        if path.nar.spec().file.is_some() && self.nearest_tier(path).is_local() {
            return None;
        }
        self.sides(cache, path, Arc::clone(&self.upstreams)).await
    }

    /// Pairs the members with `public_cache`, which may also be the upstreams. Races of one pair share a speed meter.
    async fn sides(
        &self,
        cache: &Arc<Cache>,
        path: &RemotePath,
        public_cache: Arc<UpstreamSource>,
    ) -> Option<RaceSides> {
        if self.is_barred(cache, &path.info).await {
            return None;
        }
        let nearest = self.nearest_tier(path);
        let distance = if nearest.is_local() {
            HolderDistance::Near
        } else {
            HolderDistance::Far
        };
        let mut meters = self.meters.lock();
        let meter = meters
            .entry((public_cache.public_url().cloned(), distance))
            .or_insert_with(|| Arc::new(Mutex::new(SpeedMeter::new(distance, Instant::now()))));
        Some(RaceSides {
            context: self.context.clone(),
            queues: Arc::clone(&self.queues),
            members: Arc::clone(&path.nar),
            is_in_bucket: path.origin == Origin::S3,
            public_cache,
            cache: Arc::clone(cache),
            path: *path.info.path.hash(),
            nar: path.info.nar_hash,
            // If all holders are paused or absent, they get requests only after the external cache has failed.
            spares_members: nearest == SourceTier::Paused,
            delegation: match distance {
                // Delegation fetches from the upstream through a nearby member, which might be the slow holder itself.
                HolderDistance::Near => DelegationPolicy::Forbidden,
                HolderDistance::Far => DelegationPolicy::Allowed,
            },
            meter: Arc::clone(meter),
        })
    }

    /// Returns the nearest holder's tier, or the worst one, `Paused`, if all are absent or their operators have paused
    /// sharing. A NAR in the bucket has the distant tier `Origin`, even if it is read through a nearby member.
    fn nearest_tier(&self, path: &RemotePath) -> SourceTier {
        if path.origin == Origin::S3 {
            return SourceTier::Origin;
        }
        let tiers = self.context.source_tiers(&path.nar.members());
        let nearest = tiers.into_iter().map(|(_, tier)| tier).min();
        nearest.unwrap_or(SourceTier::Paused)
    }

    fn is_from_upstream(&self, cache: &Cache, info: &PathInfo) -> bool {
        self.upstreams.has_any_for(cache) && is_upstream(&self.context.local, cache, info)
    }

    /// Records that a client on this machine has got the narinfo of a path.
    pub(crate) fn on_narinfo_served(&self, cache: &Cache, path: &RemotePath) {
        if !is_in_cluster(path) {
            return;
        }
        let keys = self.public_caches.signing_keys_of(&path.info);
        if !keys.is_empty() {
            let version = (cache.serial, *path.info.path.hash(), path.info.nar_hash);
            self.served.lock().insert(version, keys, 1, Instant::now());
        }
    }

    fn served_keys(
        &self,
        cache: &Cache,
        path: StorePathHash,
        nar: NarHash,
    ) -> Option<Vec<Arc<PublicKey>>> {
        let version = (cache.serial, path, nar);
        self.served.lock().find(&version, Instant::now()).cloned()
    }

    /// Finds a NAR whose holders have gone at the public cache that has signed its path, for a client on this machine.
    pub(crate) async fn find_without_holder(&self, query: &NarQuery) -> Result<RemotePath, Miss> {
        let cache = &query.cache;
        let hash = query.named_path()?;
        let public_cache = self
            .public_cache_of(query, hash)
            .await
            .ok_or(Miss::UNKNOWN)?;
        if self.is_hash_barred(cache, hash).await {
            return Err(Miss::UNKNOWN);
        }
        // A slow lookup goes on in the background, so that the caller notices a holder that returns meanwhile.
        let lookup =
            public_cache.find_version(cache, hash, &query.nar, DelegationPolicy::Forbidden);
        let unreachable = MissReason::UpstreamUnreachable;
        let found = timeout(PROBE_INTERVAL, lookup).await;
        match found.unwrap_or(Err(Miss::Absent(unreachable))) {
            Ok(path) if self.is_barred(cache, &path.info).await => Err(Miss::UNKNOWN),
            Err(miss)
                if miss.reason() == unreachable
                    && public_cache.reachability() != Reachability::GivenUp =>
            {
                Err(Miss::NotYet(unreachable))
            }
            found => found,
        }
    }

    async fn public_cache_of(
        &self,
        query: &NarQuery,
        hash: StorePathHash,
    ) -> Option<Arc<UpstreamSource>> {
        let keys = match self.served_keys(&query.cache, hash, query.nar) {
            Some(keys) => keys,
            None => {
                let id = query.cache.settings.shared_as?;
                let record = self.finder.find_announced(id, hash).await?;
                self.public_caches.signing_keys_of(&record.info)
            }
        };
        self.public_caches.open_for_keys(&query.cache, keys).await
    }

    /// Makes the checks of `is_barred` that need no narinfo, before a request reveals the path to the public cache.
    async fn is_hash_barred(&self, cache: &Cache, hash: StorePathHash) -> bool {
        let Some(id) = cache.settings.shared_as else {
            return true;
        };
        let view = self.context.view.clone();
        blocking(move || view.is_barred_from_stores(id, &hash)).await
    }

    /// Returns whether the path is removed, quarantined or private, which its public cache cannot know. A cache that is
    /// not shared with the cluster never races.
    pub(crate) async fn is_barred(&self, cache: &Cache, info: &PathInfo) -> bool {
        let Some(id) = cache.settings.shared_as else {
            return true;
        };
        let context = self.context.clone();
        let info = info.clone();
        blocking(move || {
            context.view.is_barred_from_stores(id, info.path.hash())
                || context.local.privacy.now().of_path(&info).excludes(id)
        })
        .await
    }
}

fn is_in_cluster(path: &RemotePath) -> bool {
    matches!(path.origin, Origin::Peer | Origin::NixStore | Origin::S3)
}

/// This is the default of Nix's `narinfo-cache-positive-ttl`.
const SERVED_FOR: Duration = Duration::from_hours(30 * 24);
/// Each entry of `served` weighs 1. Beyond this number the oldest are forgotten, and their NARs need a holder again.
const SERVED_MAX: usize = 16 << 10;
