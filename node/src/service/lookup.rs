//! Looks up a path that this node does not store: in the cluster's caches, in the Nix stores of its
//! members, and upstream, with that precedence.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::record::PathRecord;
use attic_store::{PathInfo, StorePathHash};
use tokio::time::timeout;

use crate::caches::Cache;
use crate::service::Services;
use crate::sharing::Ask;
use crate::upstream::Found;

pub(crate) enum Located {
    Cluster(Arc<PathRecord>),
    NixStore(Box<PathInfo>),
    Sample(Box<PathInfo>),
    Upstream(Arc<Found>),
}

pub(crate) async fn locate(
    services: &Services,
    cache: &Arc<Cache>,
    hash: StorePathHash,
) -> Option<Located> {
    if let Some((info, _)) = services.samples.find(cache, &hash) {
        return Some(Located::Sample(Box::new(info)));
    }
    let mut near = pin!(among_members(services, cache, hash));
    let far = services.upstreams.path(cache, hash);
    let far = async { far.await.map(Located::Upstream) };
    match timeout(HEAD_START, &mut near).await {
        Ok(Some(located)) => Some(located),
        Ok(None) => far.await,
        Err(_) => prefer(near, far).await,
    }
}

async fn among_members(services: &Services, cache: &Cache, hash: StorePathHash) -> Option<Located> {
    let id = cache.settings.shared_as?;
    let mesh = services.mesh.started().await?;
    let sharing = &services.sharing;
    let in_store = sharing.find(&mesh, cache, hash, None, Ask::ByFilter);
    let in_store = async { Some(Located::NixStore(Box::new(in_store.await?.info))) };
    let in_cache = async { mesh.finder.path(id, hash).await.map(Located::Cluster) };
    prefer(in_cache, in_store).await
}

/// Runs both, and takes the result of `second` only if `first` has none.
async fn prefer<T>(
    first: impl Future<Output = Option<T>>,
    second: impl Future<Output = Option<T>>,
) -> Option<T> {
    let (mut first, mut second) = (pin!(first), pin!(second));
    tokio::select! {
        found = &mut first => if found.is_some() { found } else { second.await },
        found = &mut second => first.await.or(found),
    }
}

/// Members answer within this time, so upstreams are not asked for the cluster's own paths.
const HEAD_START: Duration = Duration::from_millis(20);
