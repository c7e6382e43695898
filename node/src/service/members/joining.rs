//! Joins a cluster, and fits the local caches to the cluster's.

use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::identity::Identity;
use attic_p2p::membership::hello::Refusal;
use attic_p2p::membership::scopes::Pattern;
use attic_p2p::membership::ticket::Ticket;
use attic_store::CacheName;
use tokio::time::timeout;

use crate::api::ErrorKind;
use crate::api::cluster::{JoinReply, JoinRequest, JoinedCache, RenamedCache};
use crate::api::failure::Failure;
use crate::cluster::directory::events::ClusterEvent;
use crate::cluster::files::ClusterFiles;
use crate::cluster::membership::join::{JoinError, request_admission};
use crate::cluster::start::Occasion;
use crate::service::Services;
use crate::service::cluster::Cluster;
use crate::service::errors::ticket_failure;
use crate::service::members::membership::start;
use crate::sys::task::{joined, spawn};

/// Joins the ticket's cluster, and waits for its caches.
pub(crate) async fn join(
    services: &Arc<Services>,
    request: &JoinRequest,
) -> Result<JoinReply, Failure> {
    let ticket = request.ticket.trim().parse().map_err(ticket_failure)?;
    join_with(services, ticket, request.temporary).await
}

pub(crate) async fn join_with(
    services: &Arc<Services>,
    ticket: Ticket,
    is_temporary: bool,
) -> Result<JoinReply, Failure> {
    let _membership = services.membership.lock().await;
    if let Some(cluster) = services.cluster.get() {
        let message = if cluster.id == ticket.genesis().cluster_id() {
            "this node is in this cluster already"
        } else {
            "this node is in another cluster: leave it first"
        };
        return Err(Failure::new(ErrorKind::InCluster, message));
    }
    let files = ClusterFiles::new(&services.local.data);
    let mut identity = services.local.identity();
    let mut admitted = request_admission(&identity, &files, &ticket).await;
    let is_revoked = matches!(&admitted, Err(JoinError::Refused(Refusal::Revoked)));
    if is_revoked {
        // A key is revoked permanently, but the ticket can admit this node under a new one.
        identity = Identity::generate();
        admitted = request_admission(&identity, &files, &ticket).await;
    }
    let admitted = admitted.map_err(join_failure)?;
    let credentials = admitted.credentials.clone();
    let stored = services.blocking(move |services| -> Result<_, Failure> {
        if is_revoked {
            let replaced = services.local.replace_identity(identity);
            replaced.map_err(Failure::internal)?;
        }
        files.found(&credentials)?;
        if is_temporary {
            files.mark_temporary()?;
        }
        Ok(files.take_back_owned(credentials.genesis.cluster_id())?)
    });
    stored.await?;
    let before = local_caches(services);
    let occasion = Occasion::Joined(admitted.addresses);
    let cluster = start(services, admitted.credentials, occasion).await?;
    let services = Arc::clone(services);
    // Spawned, so it finishes even if the client disconnects.
    let settling = spawn(async move {
        let caught_up = catch_up(&cluster).await;
        let (renamed, dropped) = settle(&services, &cluster, before).await?;
        Ok(JoinReply {
            cluster: cluster.id,
            name: cluster.name.clone(),
            admitted_by: admitted.by,
            caches: joined_caches(&services, &cluster),
            renamed,
            dropped,
            new_identity: is_revoked,
            incomplete: !caught_up,
        })
    });
    joined(settling.await)
}

pub(crate) fn local_caches(services: &Services) -> Vec<CacheName> {
    let snapshot = services.local.caches.snapshot();
    let local = snapshot
        .values()
        .filter(|cache| cache.settings.shared_as.is_none());
    local.map(|cache| cache.name.clone()).collect()
}

/// Waits until this node has synced with a member, including the latest cache settings and any
/// private cache keys due to it ([`has_all_keys`]). False if the sync is incomplete. Missing keys
/// are tolerated, as their holder may be offline.
async fn catch_up(cluster: &Cluster) -> bool {
    let started = Instant::now();
    let mut changes = cluster
        .context
        .events
        .subscribe(ClusterEvent::DirectoryApplied);
    loop {
        let has_all = has_all_of_a_member(cluster);
        let time_limit = if has_all { KEYS_WAIT_MAX } else { CATCH_UP_MAX };
        if (has_all && has_all_keys(cluster)) || started.elapsed() >= time_limit {
            return has_all;
        }
        let _ = timeout(CATCH_UP_PAUSE, changes.next()).await;
    }
}

/// Whether this node has caught up with a connected member.
fn has_all_of_a_member(cluster: &Cluster) -> bool {
    // The log of a cluster that an older version has just founded is briefly empty.
    let mut members = cluster.view.members().into_iter();
    let knows_another = members.any(|member| member.node != cluster.context.me);
    knows_another && cluster.view.has_caught_up() && cluster.view.has_all_of_a_peer()
}

/// Adopts the cluster's known caches, freeing their names if local caches use them.
pub(crate) async fn settle(
    services: &Arc<Services>,
    cluster: &Arc<Cluster>,
    local: Vec<CacheName>,
) -> Result<(Vec<RenamedCache>, Vec<CacheName>), Failure> {
    let cluster = Arc::clone(cluster);
    let settled = services.blocking(move |services| {
        let made = make_room(services, &cluster, &local);
        // From now on caches of this node keep their names.
        cluster.owners.applier.settle();
        let adopted = cluster
            .owners
            .applier
            .adopt_caches()
            .and_then(|()| cluster.owners.applier.finish_rejoining())
            .and_then(|()| cluster.owners.applier.take_keys());
        let made = made?;
        adopted.map_err(Failure::internal)?;
        Ok(made)
    });
    settled.await
}

/// Whether no private cache in this node's scopes can still be awaiting its key. A private cache's
/// name is unknown until the key arrives.
fn has_all_keys(cluster: &Cluster) -> bool {
    let Some(certificate) = cluster.members.in_force() else {
        return true;
    };
    let known = cluster.view.caches();
    let is_open = |pattern: &Pattern| match pattern.as_str().parse::<CacheName>() {
        Ok(name) => known.iter().all(|(.., config)| config.genesis.name != name),
        // A wildcard may match any unopened cache.
        Err(_) => true,
    };
    let scopes = &certificate.scopes;
    let mut patterns = scopes.read().iter().chain(scopes.write());
    !(patterns.any(is_open) && cluster.view.unopened_caches() > 0)
}

/// Frees the names of cluster caches: conflicting `local` caches are dropped if empty, else
/// renamed. A cache left over from this cluster does not conflict.
fn make_room(
    services: &Services,
    cluster: &Cluster,
    local: &[CacheName],
) -> Result<(Vec<RenamedCache>, Vec<CacheName>), Failure> {
    let caches = &services.local.caches;
    let store = &services.local.store;
    let mut renamed = Vec::new();
    let mut dropped = Vec::new();
    for (id, name, config) in cluster.owners.applier.readable_caches() {
        let returns = cluster.owners.applier.left_behind(id, &config);
        let is_here =
            caches.find_shared(&id).is_some() || returns.map_err(Failure::internal)?.is_some();
        if is_here || !local.contains(&name) {
            continue;
        }
        let Some(cache) = caches.find(name.as_str()) else {
            continue;
        };
        // Preserve the key of a cache this node owns in another cluster.
        let is_owned = cache.settings.left.is_some() && cache.secret.is_some();
        if store.paths(&cache.name, None, 1)?.is_empty() && !is_owned {
            caches.destroy(&cache.name, store)?;
            dropped.push(name);
        } else {
            let to = caches.rename(&cache.name, cluster.id, store)?;
            renamed.push(RenamedCache { from: name, to });
        }
    }
    Ok((renamed, dropped))
}

fn joined_caches(services: &Services, cluster: &Cluster) -> Vec<JoinedCache> {
    let known = cluster.view.caches();
    let snapshot = services.local.caches.snapshot();
    let shared = snapshot.values().filter(|cache| {
        let id = cache.settings.shared_as;
        known.iter().any(|(known, _, _)| Some(*known) == id)
    });
    let joined = shared.map(|cache| {
        // For a cache this node owns, local settings may be newer than the cluster's.
        let view = cache.view();
        JoinedCache {
            name: cache.name.clone(),
            founded_as: cache.settings.founded_as.clone(),
            public_key: view.public_key,
            old_public_keys: view.old_public_keys,
            substituter: services.substituter(&cache.name),
        }
    });
    joined.collect()
}

fn join_failure(error: JoinError) -> Failure {
    match error {
        JoinError::Ticket(error) => ticket_failure(error),
        JoinError::Refused(why @ Refusal::TicketExpired { .. }) => {
            Failure::new(ErrorKind::TicketExpired, why)
        }
        JoinError::Refused(why @ Refusal::TicketUsedUp) => {
            Failure::new(ErrorKind::TicketUsedUp, why)
        }
        JoinError::Refused(refusal @ Refusal::Revoked) => Failure::new(ErrorKind::Revoked, refusal),
        JoinError::Refused(_) | JoinError::Unclear(_) => {
            Failure::new(ErrorKind::NotAdmitted, error)
        }
        JoinError::Nobody(_) => Failure::new(ErrorKind::NobodyReached, error),
        JoinError::Network(_) => Failure::internal(error),
    }
}

/// How long joining waits for the initial sync.
const CATCH_UP_MAX: Duration = Duration::from_secs(15);
/// How long joining waits for private cache keys, which may not be meant for this node.
const KEYS_WAIT_MAX: Duration = Duration::from_secs(10);
const CATCH_UP_PAUSE: Duration = Duration::from_millis(20);
