//! Checks that the S3 bucket really still has paths, before this node gives up its own copies of them.
//!
//! A node with access to the bucket checks it directly when the store is about to evict the paths. Any other node
//! queries a keeper when it tries to hand its copies over. It cannot rely on a keeper being online when it needs space,
//! so until the handover it keeps such a path like any other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use attic_p2p::ids::{CacheId, ManifestId, NodeId};
use attic_store::{EvictDecision, PackId, StorePathHash};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::timeout;

use crate::bucket::ReadError;
use crate::bucket::confirm::NarsToConfirm;
use crate::cluster::context::ClusterContext;
use crate::cluster::network::path_version::PathVersion;
use crate::cluster::network::query::HASHES_MAX;
use crate::cluster::network::request::FindInBucket;
use crate::directory::view::PathKey;
use crate::sys::task::blocking;

/// Runs these checks for eviction, handover and leaving, and caches the results. Only a recent result can clear a path
/// for eviction. A keeper's earlier record that the path is durable is necessary, but never enough.
pub(crate) struct BucketCopyChecker {
    context: ClusterContext,
    runtime: Handle,
    /// Whether each path was found, and when. An entry is valid for [`RESULT_TTL`].
    results: Mutex<BTreeMap<PathKey, (bool, Instant)>>,
    /// The last time that a request to this node's bucket failed or timed out.
    failed_at: Mutex<Option<Instant>>,
}

impl BucketCopyChecker {
    pub(crate) fn new(context: ClusterContext) -> Self {
        Self {
            context,
            runtime: Handle::current(),
            results: Mutex::default(),
            failed_at: Mutex::default(),
        }
    }

    /// Returns whether the bucket's copy allows an eviction. After `Unconfirmed`, call `confirm`. This call blocks.
    pub(crate) fn clearance(&self, path: PathKey) -> EvictDecision {
        let clearance = match self.cached_result(&path) {
            Some(true) => EvictDecision::Granted,
            None if self.is_bucket_reachable() => EvictDecision::Unconfirmed,
            Some(false) | None => return EvictDecision::Refused,
        };
        if self.context.view.may_be_durable(path.0, path.1) {
            clearance
        } else {
            EvictDecision::Refused
        }
    }

    pub(crate) fn is_bucket_unreachable(&self) -> bool {
        self.context.bucket.is_some() && !self.is_bucket_reachable()
    }

    /// Returns the paths among `hashes` that this node or a keeper has just found in the bucket. It starts no further
    /// request after [`CONFIRM_TIME_MAX`], so the result may be incomplete.
    pub(crate) async fn confirm(
        &self,
        cache: CacheId,
        mut hashes: Vec<StorePathHash>,
    ) -> BTreeSet<StorePathHash> {
        let started_at = Instant::now();
        self.results
            .lock()
            .retain(|_, (_, at)| at.elapsed() < RESULT_TTL);
        let view = self.context.view.clone();
        let durable = blocking(move || {
            hashes.retain(|hash| view.may_be_durable(cache, *hash));
            hashes.into_iter().map(|hash| (cache, hash)).collect()
        });
        let mut paths: Vec<PathKey> = durable.await;
        let mut unknown = paths.clone();
        unknown.retain(|path| self.cached_result(path).is_none());
        let mut found_packs = BTreeSet::new();
        for page in unknown.chunks(HASHES_MAX) {
            if started_at.elapsed() >= CONFIRM_TIME_MAX {
                break;
            }
            let found = match self.check_own_bucket(page, &mut found_packs).await {
                Some(found) => Some(found),
                None => self.query_keepers(cache, page).await,
            };
            let Some(found) = found else {
                break;
            };
            let mut results = self.results.lock();
            for path in page {
                results.insert(*path, (found.contains(path), Instant::now()));
            }
        }
        paths.retain(|path| self.cached_result(path) == Some(true));
        paths.into_iter().map(|(_, hash)| hash).collect()
    }

    /// Runs `confirm` to fill the cached results, and blocks until it ends. The store calls this from its own threads.
    pub(crate) fn confirm_blocking(self: &Arc<Self>, cache: CacheId, hashes: Vec<StorePathHash>) {
        let (done, is_done) = mpsc::channel();
        let checker = Arc::clone(self);
        self.runtime
            .spawn(async move { done.send(checker.confirm(cache, hashes).await) });
        // If the task ends without a result, the paths stay unconfirmed.
        let _ = is_done.recv();
    }

    /// Tells a member which paths the bucket has with the given NARs. `None` if this node cannot or may not tell.
    pub(crate) async fn reply_to_member(
        &self,
        from: NodeId,
        cache: CacheId,
        versions: Vec<PathVersion>,
    ) -> Option<Vec<StorePathHash>> {
        let context = self.context.clone();
        let durable = blocking(move || {
            let view = &context.view;
            if !context.is_keeper() || !view.may_read(from, cache) {
                return None;
            }
            let mut durable = Vec::new();
            for version in versions {
                let served = view.path(cache, &version.hash);
                if served.is_some_and(|record| PathVersion::of(&record.info) == version)
                    && view.may_be_durable(cache, version.hash)
                {
                    durable.push((cache, version.hash));
                }
            }
            Some(durable)
        });
        let found = self
            .check_own_bucket(&durable.await?, &mut BTreeSet::new())
            .await?;
        Some(found.into_iter().map(|(_, hash)| hash).collect())
    }

    /// Returns the paths that this node finds in the bucket, or `None` if it has no access or the bucket fails.
    async fn check_own_bucket(
        &self,
        paths: &[PathKey],
        found_packs: &mut BTreeSet<PackId>,
    ) -> Option<BTreeSet<PathKey>> {
        if !self.is_bucket_reachable() {
            return None;
        }
        let finding = find_in_bucket(&self.context, paths.to_vec(), found_packs);
        if let Ok(Ok(found)) = timeout(BUCKET_TIMEOUT, finding).await {
            return Some(found);
        }
        *self.failed_at.lock() = Some(Instant::now());
        None
    }

    async fn query_keepers(&self, cache: CacheId, paths: &[PathKey]) -> Option<BTreeSet<PathKey>> {
        let view = self.context.view.clone();
        let hashes: Vec<StorePathHash> = paths.iter().map(|(_, hash)| *hash).collect();
        let listed = blocking(move || {
            let mut keepers = view.other_keepers_with_bucket();
            view.retain_readers(&mut keepers, cache);
            let records = hashes.iter().filter_map(|hash| view.path(cache, hash));
            let versions = records
                .map(|record| PathVersion::of(&record.info))
                .collect();
            (keepers, versions)
        });
        let (keepers, versions) = listed.await;
        let request = FindInBucket { cache, versions };
        for keeper in self.context.connected_first(keepers) {
            if let Ok(found) = self.context.call(keeper, request.clone()).await {
                return Some(found.into_iter().map(|hash| (cache, hash)).collect());
            }
        }
        None
    }

    fn cached_result(&self, path: &PathKey) -> Option<bool> {
        let (is_found, at) = *self.results.lock().get(path)?;
        (at.elapsed() < RESULT_TTL).then_some(is_found)
    }

    fn is_bucket_reachable(&self) -> bool {
        let bucket = self.context.bucket.as_ref();
        let failed_at = *self.failed_at.lock();
        bucket.is_some_and(|bucket| bucket.is_reachable())
            && failed_at.is_none_or(|at| at.elapsed() >= PAUSE_AFTER_FAILURE)
    }
}

/// Returns the paths whose current NAR is complete in this node's bucket. `found_packs` collects the packs that were
/// found, so that no pack is requested twice.
pub(crate) async fn find_in_bucket(
    context: &ClusterContext,
    paths: Vec<PathKey>,
    found_packs: &mut BTreeSet<PackId>,
) -> Result<BTreeSet<PathKey>, ReadError> {
    let Some(bucket) = &context.bucket else {
        return Ok(BTreeSet::new());
    };
    let context = context.clone();
    let (mut ids, nars) = blocking(move || nars_to_confirm(&context, paths)).await;
    let complete = bucket.confirm_nars(nars, found_packs).await?;
    ids.retain(|_, id| complete.contains(id));
    Ok(ids.into_keys().collect())
}

fn nars_to_confirm(
    context: &ClusterContext,
    paths: Vec<PathKey>,
) -> (BTreeMap<PathKey, ManifestId>, NarsToConfirm) {
    let mut ids = BTreeMap::new();
    let mut nars = NarsToConfirm::new();
    for path in paths {
        let Some(record) = context.view.path(path.0, &path.1) else {
            continue;
        };
        // A local manifest saves a download, unless the record's was compressed differently.
        let stored = context.local.store.manifest(&record.info.nar_hash);
        let manifest = stored.ok().flatten();
        let manifest = manifest.filter(|own| ManifestId::of(&own.encode()) == record.manifest);
        ids.insert(path, record.manifest);
        nars.insert(record.manifest, manifest);
    }
    (ids, nars)
}

/// This is long enough for the store to plan the eviction again.
const RESULT_TTL: Duration = Duration::from_secs(30);
/// This is short, because a push may be waiting for the space.
const CONFIRM_TIME_MAX: Duration = Duration::from_secs(5);
const BUCKET_TIMEOUT: Duration = Duration::from_secs(10);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(10);
