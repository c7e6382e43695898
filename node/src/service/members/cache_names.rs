//! Resolves name conflicts when a node joins a cluster and adopts its caches. A local cache gives its name up to the
//! cluster's cache.

use std::sync::Arc;

use attic_p2p::directory::{DirectoryChange, fallback_names};

use crate::api::cluster::RenamedCache;
use crate::api::failure::Failure;
use crate::caches::Cache;
use crate::cluster::caches::steps::ApplyStep;
use crate::service::Services;
use crate::service::cluster::Cluster;
use crate::service::cluster::join_state::CacheNameChanges;
use crate::service::reactor::apply_changes;

/// Frees the names of the cluster's caches, creates the caches, installs their keys, and reconciles the paths of
/// detached ones. This is the last step of a join. After an error a second attempt finishes the work.
pub(crate) async fn adopt_caches(
    services: &Arc<Services>,
    cluster: &Arc<Cluster>,
) -> Result<CacheNameChanges, Failure> {
    let cluster = Arc::clone(cluster);
    let adopted = services.blocking(move |services| {
        let applier = &cluster.member.applier;
        cluster
            .context
            .view
            .sync_logs()
            .map_err(Failure::internal)?;
        let changes = free_names(services, &cluster)?;
        applier.start_adopting();
        applier.run_steps(&[ApplyStep::Caches, ApplyStep::SigningKeys, ApplyStep::Rejoin])?;
        cluster.context.members.files.finish_joining()?;
        // The event loop has skipped the changes of caches that were not adopted yet, so all are applied again.
        apply_changes(&cluster, vec![DirectoryChange::Everything]);
        Ok(changes)
    });
    adopted.await
}

/// Frees the name of each of the cluster's caches that is yet to be adopted, unless a shared cache holds that name.
fn free_names(services: &Services, cluster: &Cluster) -> Result<CacheNameChanges, Failure> {
    let caches = &services.local.caches;
    let applier = &cluster.member.applier;
    let mut changes = CacheNameChanges::default();
    for (id, name) in applier.readable_caches() {
        let Some(config) = cluster.context.view.cache(id) else {
            continue;
        };
        let same_name = caches.find(name.as_str());
        let is_taken_by_shared = same_name
            .as_ref()
            .is_some_and(|cache| cache.settings.shared_as.is_some());
        if is_taken_by_shared || caches.find_shared(&id).is_some() {
            continue;
        }
        // A node that rejoins may still have this very cache, detached. That copy will be shared again.
        let returning = applier.find_detached(id, &config)?;
        if let Some(returning) = &returning {
            // It keeps its name, so nothing needs freeing, unless a conflict once displaced it to `NAME-ID`. Then it
            // gets the proper name, except if the holder was detached from this cluster too, and so may also return.
            let was_displaced = fallback_names(&name, id).any(|other| other == returning.name);
            let left = same_name.as_ref().and_then(|cache| cache.settings.left);
            if !was_displaced || left.is_some_and(|left| left.cluster == cluster.id) {
                continue;
            }
        }
        if let Some(same_name) = same_name {
            drop_or_rename(services, cluster, &same_name, &mut changes)?;
        }
        if let Some(returning) = returning {
            let from = returning.name.clone();
            caches.rename_to(&from, &name, &services.local.store)?;
            changes.renamed.push(RenamedCache { from, to: name });
        }
    }
    Ok(changes)
}

/// Drops a local cache if it is empty, and renames it otherwise.
fn drop_or_rename(
    services: &Services,
    cluster: &Cluster,
    cache: &Cache,
    changes: &mut CacheNameChanges,
) -> Result<(), Failure> {
    let caches = &services.local.caches;
    let store = &services.local.store;
    let from = cache.name.clone();
    // A detached cache keeps its signing key only if this node owned it. Dropping it would lose that key.
    let is_owned = cache.settings.left.is_some() && cache.secret.is_some();
    if store.paths(&from, None, 1)?.is_empty() && !is_owned {
        caches.destroy(&from, store)?;
        changes.dropped.push(from);
    } else {
        let to = caches.rename(&from, cluster.id, store)?;
        tracing::warn!(%from, %to, "renamed a local cache: the cluster has one of its name");
        changes.renamed.push(RenamedCache { from, to });
    }
    Ok(())
}
