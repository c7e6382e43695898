//! Finds the narinfos that another member may fetch from this machine's Nix store.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::ids::{CacheId, NodeId};
use attic_store::{PathInfo, StorePathHash};
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;

use crate::cluster::context::ClusterContext;
use crate::cluster::network::nix_store_query::{NixStoreReply, encode_paths, path_weight};
use crate::cluster::requests::nix_store_access::paths_offered_to;
use crate::sys::expiring_map::{ExpiringMap, ExpiringSet, MapLimits, expiring_map};
use crate::sys::task::blocking;

/// Replies to the narinfo queries for the `NixStoreProvider`. It returns only paths that are offered to the member.
pub(super) struct NarinfoResponder {
    context: ClusterContext,
    /// Caches successful access checks, which would otherwise repeat for each piece of a NAR that is fetched.
    grants: Mutex<ExpiringMap<PathAccessKey, Arc<PathInfo>>>,
    /// The narinfos that were sent lately. `add_references` skips them, so only an explicit request gets them again.
    sent: ExpiringSet<PathAccessKey>,
    /// The replies that are being prepared. Each entry has a weight of 1.
    pending: Mutex<ExpiringMap<NarinfosRequest, Shared<BoxFuture<'static, NixStoreReply>>>>,
}

pub(super) type PathAccessKey = (NodeId, CacheId, StorePathHash);

#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct NarinfosRequest {
    pub(super) member: NodeId,
    pub(super) cache: CacheId,
    pub(super) hashes: Vec<StorePathHash>,
}

impl NarinfoResponder {
    pub(super) fn new(context: ClusterContext) -> Self {
        Self {
            context,
            grants: Mutex::new(ExpiringMap::new(GRANTS)),
            sent: ExpiringSet::new(SENT_FOR, GRANTS.len_max),
            pending: Mutex::new(expiring_map(PENDING_FOR, PENDING_MAX)),
        }
    }

    /// Returns the path's narinfo if the member may have it. This blocks the thread.
    pub(super) fn find_allowed(
        &self,
        (member, cache, hash): PathAccessKey,
    ) -> Option<Arc<PathInfo>> {
        self.find_all_allowed(member, cache, &[hash]).pop()
    }

    /// Replies with the narinfos. If the future is dropped, the work continues and a repeated request joins it.
    pub(super) async fn reply(self: &Arc<Self>, request: NarinfosRequest) -> NixStoreReply {
        let now = Instant::now();
        let running = self.pending.lock().find(&request, now).cloned();
        let work = running.unwrap_or_else(|| {
            let narinfos = Arc::clone(self);
            let request = request.clone();
            blocking(move || narinfos.read(&request)).boxed().shared()
        });
        let key = request.clone();
        self.pending.lock().insert(key, work.clone(), 1, now);
        let reply = work.await;
        self.pending.lock().remove(&request);
        reply
    }

    /// Reads and encodes the requested narinfos, and some of their references. This blocks the thread.
    fn read(&self, request: &NarinfosRequest) -> NixStoreReply {
        let mut paths = self.find_all_allowed(request.member, request.cache, &request.hashes);
        self.add_references(request, &mut paths);
        for info in &paths {
            let key = (request.member, request.cache, *info.path.hash());
            self.sent.insert(key);
        }
        let paths: Vec<&PathInfo> = paths.iter().map(Arc::as_ref).collect();
        encode_paths(&paths).map_or(NixStoreReply::Unavailable, NixStoreReply::Bytes)
    }

    /// Adds the references that Nix will request next, breadth first. Each is checked as if it had been requested, and
    /// the references of a withheld path are not followed. This blocks the thread.
    fn add_references(&self, request: &NarinfosRequest, paths: &mut Vec<Arc<PathInfo>>) {
        let NarinfosRequest { member, cache, .. } = *request;
        let was_sent = |hash| self.sent.contains(&(member, cache, hash));
        let mut seen: HashSet<_> = request.hashes.iter().copied().collect();
        let mut weight_left = REFERENCES_WEIGHT_MAX;
        let mut reads_left = REFERENCES_MAX;
        let mut level_start = 0;
        while level_start < paths.len() {
            let next: Vec<_> = paths[level_start..]
                .iter()
                .flat_map(|info| &info.references)
                .map(|path| *path.hash())
                .filter(|hash| seen.insert(*hash) && !was_sent(*hash))
                .take(reads_left)
                .collect();
            reads_left -= next.len();
            level_start = paths.len();
            for info in self.find_all_allowed(member, cache, &next) {
                let Some(left) = weight_left.checked_sub(path_weight(&info)) else {
                    return;
                };
                weight_left = left;
                paths.push(info);
            }
        }
    }

    /// Returns the narinfos of those paths that the member may have. This blocks the thread.
    fn find_all_allowed(
        &self,
        member: NodeId,
        cache: CacheId,
        hashes: &[StorePathHash],
    ) -> Vec<Arc<PathInfo>> {
        if hashes.is_empty() || !self.context.local.nix_store.is_shared() {
            return Vec::new();
        }
        let now = Instant::now();
        let mut granted = Vec::new();
        let mut unknown = Vec::new();
        for hash in hashes {
            match self.grants.lock().find(&(member, cache, *hash), now) {
                Some(info) => granted.push(Arc::clone(info)),
                None => unknown.push(*hash),
            }
        }
        for info in paths_offered_to(&self.context, member, cache, unknown) {
            let key = (member, cache, *info.path.hash());
            let weight = path_weight(&info);
            let info = Arc::new(info);
            self.grants
                .lock()
                .insert(key, Arc::clone(&info), weight, now);
            granted.push(info);
        }
        granted
    }
}

/// A narinfo's weight is its estimated size in bytes. The `ttl` bounds how long an outdated permission stays in use.
const GRANTS: MapLimits = MapLimits {
    ttl: Duration::from_secs(1),
    len_max: 2048,
    weight_max: 2 << 20,
};
const SENT_FOR: Duration = Duration::from_secs(10);
const PENDING_FOR: Duration = Duration::from_secs(3);
const PENDING_MAX: usize = 256;
/// Bounds the bytes of unrequested narinfos (about 10 KiB compressed), which are wasted if the member has the paths.
const REFERENCES_WEIGHT_MAX: usize = 32 << 10;
/// Bounds the number of references that one reply looks up.
const REFERENCES_MAX: usize = 64;
