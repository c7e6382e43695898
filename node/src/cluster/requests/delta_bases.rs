//! Chooses the base of a delta transfer between this node and a member: an older version of the same package that both
//! have.
//!
//! A delta, and even its length, reveals data about its base. And the sender of a delta can have any bytes of the
//! receiver's base copied into the result. So each side uses only a base that the other could fetch from it through the
//! request's cache: a path of that cache, or one that it shares from its machine's Nix store with that cache's readers.
//! A sender treats any other base exactly like a missing one.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::wire::DeltaBaseName;
use attic_store::{PathInfo, StorePath};
use tokio::time::sleep;

use crate::cluster::context::ClusterContext;
use crate::cluster::requests::nix_store_access::{paths_offered_to, store_audience};
use crate::local_node::LocalNode;
use crate::local_node::delta_base::{BaseError, DeltaBase};
use crate::sys::task::blocking;

/// Opens the base that a member names in a delta request, if the member may read it. `serve_peers/deltas.rs` calls it.
pub(crate) trait DeltaBaseOpener: Send + Sync + 'static {
    /// This call blocks.
    fn open(
        &self,
        member: NodeId,
        cache: CacheId,
        name: DeltaBaseName,
    ) -> Result<DeltaBase, BaseError>;
}

impl DeltaBaseOpener for ClusterContext {
    fn open(
        &self,
        member: NodeId,
        id: CacheId,
        name: DeltaBaseName,
    ) -> Result<DeltaBase, BaseError> {
        let local = &self.local;
        let cache = local.caches.find_shared(&id).ok_or(BaseError::Unusable)?;
        if !self.view.may_read(member, id) {
            return Err(BaseError::Unusable);
        }
        if let Ok(Some(row)) = local.store.path(&cache.name, &name.path)
            && row.info.nar_hash == name.nar
        {
            return DeltaBase::in_store(&local.store, &row.info);
        }
        match paths_offered_to(self, member, id, vec![name.path]).pop() {
            Some(info) if info.nar_hash == name.nar => {
                DeltaBase::in_nix_store(&local.nix_store, &info)
            }
            Some(_) | None => Err(BaseError::Unusable),
        }
    }
}

/// An older version of a package that this node has, and could use as a base.
#[derive(Clone)]
pub(crate) struct BaseCandidate {
    pub(crate) info: PathInfo,
    pub(crate) is_in_nix_store: bool,
    /// The members that may be told about this path.
    pub(crate) members: Vec<NodeId>,
}

impl BaseCandidate {
    /// Opens the base. It retries briefly while the store is busy, because a closure has many paths hashed at once.
    pub(crate) async fn open(&self, local: &Arc<LocalNode>) -> Option<DeltaBase> {
        let started = Instant::now();
        loop {
            let local = Arc::clone(local);
            let candidate = self.clone();
            match blocking(move || candidate.try_open(&local)).await {
                Err(BaseError::Busy) if started.elapsed() < WAIT_MAX => sleep(RETRY_AFTER).await,
                opened => return opened.ok(),
            }
        }
    }

    fn try_open(&self, local: &LocalNode) -> Result<DeltaBase, BaseError> {
        if self.is_in_nix_store {
            DeltaBase::in_nix_store(&local.nix_store, &self.info)
        } else {
            DeltaBase::in_store(&local.store, &self.info)
        }
    }
}

/// Returns the other versions of the package of `path`, each with those of `members` that may be told about it. Those
/// in the cache come first, then those in the Nix store, each from new to old. This call blocks.
pub(crate) fn find_candidates(
    context: &ClusterContext,
    id: CacheId,
    path: &StorePath,
    mut members: Vec<NodeId>,
) -> Vec<BaseCandidate> {
    let local = &context.local;
    let Some(cache) = local.caches.find_shared(&id) else {
        return Vec::new();
    };
    context.view.retain_readers(&mut members, id);
    let mut candidates = Vec::new();
    for row in local.store.family(&cache.name, path).unwrap_or_default() {
        candidates.push(BaseCandidate {
            info: row.info,
            is_in_nix_store: false,
            members: members.clone(),
        });
    }
    for info in local.nix_store.offered_family(&local.caches, &cache, path) {
        candidates.push(BaseCandidate {
            members: store_audience(context, (id, *info.path.hash()), members.clone()),
            is_in_nix_store: true,
            info,
        });
    }
    // The path itself is fetched only if its stored copy is damaged, so that copy cannot be the base.
    candidates.retain(|candidate| candidate.info.path != *path);
    candidates
}

/// Compares the first few candidates that some member has, and returns the one that has the most chunks in common with
/// the requested NAR, or on a tie the nearest in size. Its `members` are reduced to those that have it.
pub(crate) fn choose_base(
    mut candidates: Vec<BaseCandidate>,
    nar_size: u64,
    has_path: impl Fn(NodeId, &PathInfo) -> bool,
    shared_chunks: impl Fn(&BaseCandidate) -> usize,
) -> Option<BaseCandidate> {
    candidates.retain_mut(|candidate| {
        let members = &mut candidate.members;
        members.retain(|member| has_path(*member, &candidate.info));
        !members.is_empty()
    });
    candidates.truncate(COMPARED_MAX);
    candidates.into_iter().min_by_key(|candidate| {
        let size_difference = candidate.info.nar_size.abs_diff(nar_size);
        (Reverse(shared_chunks(candidate)), size_difference)
    })
}

const COMPARED_MAX: usize = 3;
const WAIT_MAX: Duration = Duration::from_secs(3);
const RETRY_AFTER: Duration = Duration::from_millis(10);
