//! Checks that the S3 bucket really still has paths, before this node gives up its own copies of them.
//!
//! A node with access to the bucket checks it directly when the store is about to evict the paths. Any other node
//! queries a *keeper* (a member that writes the bucket) during a handover. It cannot rely on a keeper being online
//! later, so until then it keeps a path that is in the bucket like any other path.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use attic_p2p::ids::{CacheId, ManifestId, NodeId};
use attic_store::{EvictPermit, PackId, StorePathHash};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::timeout;

use crate::bucket::ReadError;
use crate::bucket::confirm::NarsToConfirm;
use crate::cluster::directory::view::PathKey;
use crate::cluster::network::context::ClusterContext;
use crate::cluster::network::path_build::Build;
use crate::cluster::network::query::HASHES_MAX;
use crate::cluster::network::request::FindInBucket;
use crate::sys::task::blocking;

/// Runs these checks for eviction, handover and leaving, and caches the results. Only a recent result can clear a path
/// for eviction. A record that calls the path durable is never enough.
pub(crate) struct BucketCopies {
    context: ClusterContext,
    runtime: Handle,
    /// Whether each path was found, and when. An entry is valid for [`RESULT_TTL`].
    outcomes: Mutex<BTreeMap<PathKey, (bool, Instant)>>,
    /// The last time that a request to this node's bucket failed or timed out.
    failed_at: Mutex<Option<Instant>>,
}

impl BucketCopies {
    pub(super) fn new(context: ClusterContext) -> BucketCopies {
        BucketCopies {
            context,
            runtime: Handle::current(),
            outcomes: Mutex::default(),
            failed_at: Mutex::default(),
        }
    }

    /// Whether the bucket's copy lets this node evict a path. After `Unconfirmed`, call `confirm`. This call blocks.
    pub(crate) fn clearance(&self, path: PathKey) -> EvictPermit {
        let clearance = match self.outcome(&path) {
            Some(true) => EvictPermit::Granted,
            None if self.reaches_bucket() => EvictPermit::Unconfirmed,
            Some(false) | None => return EvictPermit::Refused,
        };
        if self.context.view.may_be_durable(path.0, path.1) {
            clearance
        } else {
            EvictPermit::Refused
        }
    }

    /// Whether this node has a bucket, but cannot reach it.
    pub(crate) fn is_bucket_away(&self) -> bool {
        self.context.view.bucket.get().is_some() && !self.reaches_bucket()
    }

    /// Returns the paths among `hashes` that this node or a keeper has just found in the bucket. It starts no further
    /// request after [`CONFIRM_TIME_MAX`], so the result may be incomplete.
    pub(crate) async fn confirm(
        &self,
        cache: CacheId,
        mut hashes: Vec<StorePathHash>,
    ) -> BTreeSet<StorePathHash> {
        let begun = Instant::now();
        self.outcomes
            .lock()
            .retain(|_, (_, at)| at.elapsed() < VALID_FOR);
        let view = self.context.view.clone();
        let durable = blocking(move || {
            hashes.retain(|hash| view.may_be_durable(cache, *hash));
            hashes.into_iter().map(|hash| (cache, hash)).collect()
        });
        let mut paths: Vec<PathKey> = durable.await;
        let mut unknown = paths.clone();
        unknown.retain(|path| self.outcome(path).is_none());
        let mut seen = BTreeSet::new();
        for page in unknown.chunks(HASHES_MAX) {
            if begun.elapsed() >= CONFIRM_FOR {
                break;
            }
            let found = match self.look_here(page, &mut seen).await {
                Some(found) => Some(found),
                None => self.ask_keepers(cache, page).await,
            };
            let Some(found) = found else {
                break;
            };
            let mut outcomes = self.outcomes.lock();
            for path in page {
                outcomes.insert(*path, (found.contains(path), Instant::now()));
            }
        }
        paths.retain(|path| self.outcome(path) == Some(true));
        paths.into_iter().map(|(_, hash)| hash).collect()
    }

    /// Like `confirm`, but blocks. The store calls this from one of its own threads.
    pub(crate) fn confirm_blocking(self: &Arc<Self>, cache: CacheId, hashes: Vec<StorePathHash>) {
        let (done, is_done) = mpsc::channel();
        let copies = Arc::clone(self);
        self.runtime
            .spawn(async move { done.send(copies.confirm(cache, hashes).await) });
        // If the task ends without a result, the paths stay unconfirmed.
        let _ = is_done.recv();
    }

    /// Tells a member which of these versions the bucket has. Returns `None` if this node cannot or may not tell.
    pub(crate) async fn answer(
        &self,
        from: NodeId,
        cache: CacheId,
        builds: Vec<Build>,
    ) -> Option<Vec<StorePathHash>> {
        let context = self.context.clone();
        let durable = blocking(move || {
            let view = &context.view;
            if !context.am_keeper() || !view.may_read(from, cache) {
                return None;
            }
            let mut durable = Vec::new();
            for build in builds {
                let served = view.path(cache, &build.hash);
                if served.is_some_and(|record| Build::of(&record.info) == build)
                    && view.may_be_durable(cache, build.hash)
                {
                    durable.push((cache, build.hash));
                }
            }
            Some(durable)
        });
        let found = self
            .look_here(&durable.await?, &mut BTreeSet::new())
            .await?;
        Some(found.into_iter().map(|(_, hash)| hash).collect())
    }

    async fn look_here(
        &self,
        paths: &[PathKey],
        seen: &mut BTreeSet<PackId>,
    ) -> Option<BTreeSet<PathKey>> {
        if !self.reaches_bucket() {
            return None;
        }
        let finding = find_in_bucket(&self.context, paths.to_vec(), seen);
        if let Ok(Ok(found)) = timeout(ANSWER_MAX, finding).await {
            return Some(found);
        }
        *self.failed_at.lock() = Some(Instant::now());
        None
    }

    async fn ask_keepers(&self, cache: CacheId, paths: &[PathKey]) -> Option<BTreeSet<PathKey>> {
        let view = self.context.view.clone();
        let hashes: Vec<StorePathHash> = paths.iter().map(|(_, hash)| *hash).collect();
        let listed = blocking(move || {
            let mut keepers = view.other_keepers_with_bucket();
            view.retain_readers(&mut keepers, cache);
            let records = hashes.iter().filter_map(|hash| view.path(cache, hash));
            let builds = records.map(|record| Build::of(&record.info)).collect();
            (keepers, builds)
        });
        let (keepers, builds) = listed.await;
        let request = FindInBucket { cache, builds };
        for keeper in self.context.connected_first(keepers) {
            if let Ok(found) = self.context.call(keeper, request.clone()).await {
                return Some(found.into_iter().map(|hash| (cache, hash)).collect());
            }
        }
        None
    }

    fn outcome(&self, path: &PathKey) -> Option<bool> {
        let (is_found, at) = *self.outcomes.lock().get(path)?;
        (at.elapsed() < VALID_FOR).then_some(is_found)
    }

    fn reaches_bucket(&self) -> bool {
        let bucket = self.context.view.bucket.get();
        let failed_at = *self.failed_at.lock();
        bucket.is_some_and(|bucket| bucket.is_reachable())
            && failed_at.is_none_or(|at| at.elapsed() >= FAILED_PAUSE)
    }
}

/// Returns the paths whose served version is complete in this node's bucket. `found_packs` collects the packs that
/// were found, so that no pack is requested twice.
pub(crate) async fn find_in_bucket(
    context: &ClusterContext,
    paths: Vec<PathKey>,
    seen: &mut BTreeSet<PackId>,
) -> Result<BTreeSet<PathKey>, ReadError> {
    let Some(bucket) = context.view.bucket.get() else {
        return Ok(BTreeSet::new());
    };
    let context = context.clone();
    let (mut ids, nars) = blocking(move || wanted_nars(&context, paths)).await;
    let whole = bucket.confirm_nars(nars, seen).await?;
    ids.retain(|_, id| whole.contains(id));
    Ok(ids.into_keys().collect())
}

fn wanted_nars(
    context: &ClusterContext,
    paths: Vec<PathKey>,
) -> (BTreeMap<PathKey, ManifestId>, NarsToConfirm) {
    let mut ids = BTreeMap::new();
    let mut nars = NarsToConfirm::new();
    for path in paths {
        let Some(record) = context.view.path(path.0, &path.1) else {
            continue;
        };
        // Another member may have compressed the same NAR differently.
        let stored = context.local.store.manifest(&record.info.nar_hash);
        let manifest = stored
            .ok()
            .flatten()
            .filter(|manifest| ManifestId::of(&manifest.encode()) == record.manifest);
        ids.insert(path, record.manifest);
        nars.insert(record.manifest, manifest);
    }
    (ids, nars)
}

/// This is long enough for the store to plan the eviction again.
const VALID_FOR: Duration = Duration::from_secs(30);
/// This is short, because a push may be waiting for the space.
const CONFIRM_FOR: Duration = Duration::from_secs(5);
const ANSWER_MAX: Duration = Duration::from_secs(10);
const FAILED_PAUSE: Duration = Duration::from_secs(10);
