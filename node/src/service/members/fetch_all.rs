//! Downloads paths of a cache that the cluster shares into the local store. A node needs their contents before it can
//! announce them to the other members itself, as when it founds the cluster anew.

use attic_store::StorePathHash;
use futures::{StreamExt, stream};

use crate::caches::SharedCache;
use crate::service::cluster::Cluster;
use crate::sys::task::blocking;

/// Downloads the paths that are not stored yet, and skips failures. Returns the paths that are stored afterwards.
pub(super) async fn fetch_all(
    cluster: &Cluster,
    cache: &SharedCache,
    mut hashes: Vec<StorePathHash>,
) -> Vec<StorePathHash> {
    let fetches = stream::iter(hashes.clone())
        .map(|hash| fetch(cluster, cache, hash))
        .buffer_unordered(DOWNLOADS_AT_ONCE);
    fetches.count().await;
    // A size cap may have evicted the first ones meanwhile.
    let store = cluster.context.local.store.clone();
    let name = cache.name.clone();
    blocking(move || {
        hashes.retain(|hash| matches!(store.path(&name, hash), Ok(Some(_))));
        hashes
    })
    .await
}

/// Downloads one path if it is missing and fits into the store. It counts against `copy_permits`, the limit on
/// concurrent downloads of the copies that other members ask this node to keep.
async fn fetch(cluster: &Cluster, cache: &SharedCache, hash: StorePathHash) -> Option<()> {
    let store = cluster.context.local.store.clone();
    let name = cache.name.clone();
    let stored = blocking(move || store.path(&name, &hash)).await.ok()?;
    if stored.is_some() {
        return Some(());
    }
    let paths = &cluster.sources.paths;
    let finder = &cluster.member.finder;
    let record = finder.find_announced_or_query(cache.id, hash).await?;
    let nar = paths.nar_for_copy(cache, record);
    if !paths.can_keep(&*nar).await {
        return None;
    }
    let _permit = paths.copy_permits.acquire().await.ok()?;
    paths.store(nar).await.map(drop)
}

const DOWNLOADS_AT_ONCE: usize = 16;
