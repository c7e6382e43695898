//! Downloads paths of a cache that the cluster shares into the local store. A node needs their contents before it can
//! announce them to the other members itself, as when it founds the cluster anew.

use std::sync::Arc;

use attic_store::StorePathHash;
use futures::{StreamExt, stream};

use crate::caches::SharedCache;
use crate::fetch::download::spec::DownloadPurpose;
use crate::fetch::source::cluster_path::ClusterPathFetcher;
use crate::sys::task::blocking;

/// Downloads the paths that are not stored yet, and skips failures. Returns the paths that are stored afterwards.
pub(super) async fn fetch_all(
    paths: &Arc<ClusterPathFetcher>,
    cache: &SharedCache,
    mut hashes: Vec<StorePathHash>,
) -> Vec<StorePathHash> {
    let fetches = stream::iter(hashes.clone())
        .map(|hash| fetch(paths, cache, hash))
        .buffer_unordered(DOWNLOADS_AT_ONCE);
    fetches.count().await;
    // A size cap may have evicted the first ones meanwhile.
    let store = paths.context.local.store.clone();
    let name = cache.name.clone();
    blocking(move || {
        hashes.retain(|hash| matches!(store.path(&name, hash), Ok(Some(_))));
        hashes
    })
    .await
}

/// Downloads one path if it is missing and fits into the store. It counts against `copy_permits`, the limit on
/// concurrent downloads of the copies that other members ask this node to keep.
async fn fetch(
    paths: &Arc<ClusterPathFetcher>,
    cache: &SharedCache,
    hash: StorePathHash,
) -> Option<()> {
    let store = paths.context.local.store.clone();
    let name = cache.name.clone();
    let stored = blocking(move || store.path(&name, &hash)).await.ok()?;
    if stored.is_some() {
        return Some(());
    }
    let record = paths.finder.find_announced_or_query(cache.id, hash).await?;
    let nar = paths.nar_for_copy(cache, record);
    if !paths.downloads.can_keep(&nar.spec()).await {
        return None;
    }
    let _permit = paths.copy_permits.acquire().await.ok()?;
    let downloads = &paths.downloads;
    let handle = downloads.start_spooled(nar, DownloadPurpose::Copy).ok()?;
    handle.until_stored().await.ok()
}

const DOWNLOADS_AT_ONCE: usize = 16;
