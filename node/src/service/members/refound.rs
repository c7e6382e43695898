//! Implements `cluster refound`: moves the caches of a cluster whose key was stolen into a new one, with new keys.

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_store::{CacheName, StorePathHash};
use futures::{StreamExt, stream};

use crate::api::ErrorKind;
use crate::api::admins::{ReplaceClusterReply, ReplaceClusterRequest};
use crate::api::failure::Failure;
use crate::caches::{CacheError, SharedCache};
use crate::cluster::caches::steps::ApplyStep;
use crate::cluster::log_writer::HasLogWriter;
use crate::jobs::keys::retire::retire_local_keys;
use crate::local_node::LocalNode;
use crate::service::Services;
use crate::service::cluster::Cluster;
use crate::service::errors::require_admin;
use crate::service::members::membership::{detach, found_cluster};
use crate::sys::task::blocking;

/// Fetches all paths, leaves the old cluster, signs the paths with new keys, and founds a new cluster with the caches.
pub(crate) async fn refound(
    services: &Arc<Services>,
    request: ReplaceClusterRequest,
) -> Result<ReplaceClusterReply, Failure> {
    let _membership = services.membership.change.lock().await;
    let old = services.require_cluster()?;
    require_admin(&old)?;
    let may_miss_paths = old.context.is_keeper() || old.context.is_bucket_out_of_reach();
    if may_miss_paths && !old.context.view.unread_journals().is_empty() && !request.force {
        let message = "the cluster's bucket may have paths that this node does not know of, and nothing was changed: \
            give it `[s3]`, wait until it has read the bucket, and repeat any quarantine; or give them up with --force";
        return Err(Failure::new(ErrorKind::Conflict, message));
    }
    let step = services.membership.progress.begin("Fetching all paths");
    let (paths, lost) = fetch_paths(&old).await;
    if lost > 0 && !request.force {
        let message = format!(
            "{lost} of the cluster's paths cannot be fetched, or have no room here, and nothing was \
             changed: start the members that have them, or give them up with --force"
        );
        return Err(Failure::new(ErrorKind::Conflict, message));
    }
    let shared = old.context.local.caches.shared();
    // The pins are copied to the store, as the cluster's logs are about to be deleted.
    let pins = shared.iter().map(|cache| ApplyStep::Pins(cache.id));
    let pins: Vec<ApplyStep> = pins.collect();
    let member = &old.member;
    let copied = member.blocking(move |member| member.applier.run_steps(&pins));
    copied.await?;
    drop(step);
    let _step = services.membership.progress.begin("Signing all paths");
    let caches: BTreeSet<_> = shared.iter().map(|cache| cache.name.clone()).collect();
    let name = old.name.clone();
    let signing = caches.clone();
    let sharing = caches.clone();
    detach(services, old).await?;
    let replaced = services.blocking(move |services| {
        let mut names = signing.iter();
        names.try_for_each(|name| replace_keys(&services.local, name))
    });
    replaced.await?;
    let new = found_cluster(services, Some(name), move |cache| {
        sharing.contains(&cache.name)
    })
    .await?;
    Ok(ReplaceClusterReply {
        cluster: new.id,
        name: new.name.clone(),
        caches: caches.into_iter().collect(),
        paths,
        lost,
    })
}

/// Fetches every path of the cluster. Returns how many are then stored here, and how many are not.
async fn fetch_paths(cluster: &Cluster) -> (u64, u64) {
    let mut stored = 0;
    let mut lost = 0;
    for cache in cluster.context.local.caches.shared() {
        let listed = cluster.context.blocking(move |context| {
            let view = &context.view;
            view.hashes(cache.id)
                .filter(|hash| view.path(cache.id, hash).is_some())
                .collect::<Vec<_>>()
        });
        let hashes = listed.await;
        let fetches = stream::iter(hashes.clone()).map(|hash| fetch(cluster, &cache, hash));
        fetches.buffer_unordered(DOWNLOADS_AT_ONCE).count().await;
        // A size cap may have evicted the first ones meanwhile.
        let count = hashes.len() as u64;
        let here = cluster.context.blocking(move |context| {
            let rows = hashes
                .iter()
                .map(|hash| context.local.store.path(&cache.name, hash));
            rows.filter(|row| matches!(row, Ok(Some(_)))).count() as u64
        });
        let here = here.await;
        stored += here;
        lost += count - here;
    }
    (stored, lost)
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

/// Gives a cache a new key, signs its paths with it, and retires all old keys, which the thief may have.
fn replace_keys(local: &LocalNode, name: &CacheName) -> Result<(), CacheError> {
    let cache = local.caches.replace_key(name, None, None)?;
    retire_local_keys(local, &cache, &cache.settings.old_public_keys)
}

const DOWNLOADS_AT_ONCE: usize = 16;
