//! Founds a cluster, resumes the membership after a restart, and leaves the cluster.

use std::sync::Arc;

use attic_p2p::identity::Identity;
use attic_p2p::membership::genesis::ClusterKey;
use attic_p2p::record::CopyPolicy;

use crate::api::ErrorKind;
use crate::api::cluster::{ClusterInitReply, LeaveReply, LeaveRequest};
use crate::api::failure::Failure;
use crate::caches::Cache;
use crate::cluster::context::ClusterContext;
use crate::cluster::error::ClusterStartError;
use crate::cluster::files::{ClusterFiles, Credentials};
use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::membership::members::founder;
use crate::cluster::network::names::host_name;
use crate::cluster::paths::flush::announce_departure;
use crate::cluster::paths::retention::pins::backdate_pins;
use crate::cluster::replica::change_error::{LogChangeError, log_failure};
use crate::cluster::start::StartReason;
use crate::jobs::attach::attach_uploads;
use crate::jobs::copies::leave::{hand_over_all, hand_over_attachments};
use crate::jobs::member::cluster_key::has_other_admin_with_key;
use crate::local_node::attachments::LOGS;
use crate::service::Services;
use crate::service::cluster::Cluster;
use crate::service::members::former_id::{FOR_GOOD, id_kept_until};
use crate::service::members::{admins, first_sync};
use crate::service::reactor::react;
use crate::service::status::overview::is_shut_out;
use crate::sys::log::chain;
use crate::sys::random::random;
use crate::sys::task::blocking;

/// Founds a cluster, and shares this node's public caches with it. It cancels a waiting join to get the lock.
pub(crate) async fn init(
    services: &Arc<Services>,
    name: Option<String>,
) -> Result<ClusterInitReply, Failure> {
    let _membership = services.membership.preempt().await;
    let cluster = found_cluster(services, name, |cache| cache.settings.public).await?;
    Ok(ClusterInitReply {
        cluster: cluster.id,
        name: cluster.name.clone(),
    })
}

/// Has other members take over the paths of which this node has the last copy, and then leaves the cluster. An
/// administrator gives up its rights (`step_down`), so that joining again does not restore them.
///
/// **Errors**: `HoldsClusterKey` and `WouldLosePaths`; the node is then a member as before.
pub(crate) async fn leave(
    services: &Arc<Services>,
    request: LeaveRequest,
) -> Result<LeaveReply, Failure> {
    let _membership = services.membership.change.lock().await;
    let cluster = services.require_cluster()?;
    // A joining node that may not write its log yet has announced no path, so it skips the handover, which would wait.
    if cluster.is_joining() && !cluster.context.view.is_writable() {
        if !request.hand_over_only {
            detach(services, cluster).await?;
        }
        return Ok(LeaveReply::default());
    }
    check_cluster_key(&cluster.context, request).await?;
    let member = Arc::clone(&cluster.member);
    // While this lock is held, the node makes no promises, so two members that leave cannot hand paths to each other.
    let _leaving = member.promises.leaving.write().await;
    let handed_over = hand_over_all(&member, &cluster.promiser).await?;
    let take_no_copies = match handed_over.left {
        0 => Vec::new(),
        _ => members_taking_no_copies(&cluster),
    };
    if handed_over.left > 0 && !request.force && is_relied_on(&cluster).await {
        return Err(would_lose_paths(handed_over.left, &take_no_copies));
    }
    // Uploaded attachments are linked to their paths and handed over too. `untaken` are those that no member accepted.
    attach_uploads(&services.jobs).await?;
    let attached = member.blocking(|member| member.attachments.paths_with_attachments());
    let attached = attached.await?;
    let untaken =
        hand_over_attachments(&cluster.copier, attached, &cluster.context.exchange).await?;
    let logs = untaken.iter().filter(|key| key.starts_with(LOGS)).count();
    let reply = LeaveReply {
        unheard: !request.hand_over_only
            && is_relied_on(&cluster).await
            && cluster.is_log_undelivered().await,
        take_no_copies,
        logs_only_here: logs as u64,
        realisations_only_here: (untaken.len() - logs) as u64,
        handed_off: handed_over.handed_off,
        only_here: handed_over.left,
    };
    if request.hand_over_only {
        return Ok(reply);
    }
    // The other administrators may have left during the handover.
    check_cluster_key(&cluster.context, request).await?;
    if cluster.context.members.cluster_key().is_some() && !is_id_shared(&cluster).await {
        admins::step_down(&cluster).await?;
    }
    // Announce all the latest reads, unfiltered. Otherwise paths that only this node has used would expire.
    let reads = member.blocking(|member| member.retention.announce_touches(|_, _| true));
    log_failure(reads.await);
    detach(services, cluster).await?;
    Ok(reply)
}

/// Refuses a request that might delete the last copy of the cluster key, unless it asks for that.
async fn check_cluster_key(context: &ClusterContext, request: LeaveRequest) -> Result<(), Failure> {
    if request.hand_over_only
        || request.delete_cluster_key
        || context.members.cluster_key().is_none()
        || has_other_admin_with_key(context).await
    {
        return Ok(());
    }
    let message = "no other administrator that holds the cluster key is connected: without \
                   it nobody is let in or revoked any more";
    Err(Failure::new(ErrorKind::HoldsClusterKey, message))
}

/// Whether other members would miss this node's paths. Those that refuse a revoked node or a clone cannot take any.
async fn is_relied_on(cluster: &Cluster) -> bool {
    !cluster.context.view.is_only_member() && !is_shut_out(cluster) && !is_id_shared(cluster).await
}

fn would_lose_paths(count: u64, take_no_copies: &[String]) -> Failure {
    let mut message =
        format!("the cluster could lose paths that no connected member has taken over ({count})");
    if !take_no_copies.is_empty() {
        message += "; these members take no paths, because their `mesh.copies` is \"own\": ";
        message += &take_no_copies.join(", ");
    }
    Failure::new(ErrorKind::WouldLosePaths, message)
}

/// Names the connected members, except CI jobs, that keep only their own paths. They explain an incomplete handover.
fn members_taking_no_copies(cluster: &Cluster) -> Vec<String> {
    let mut members = cluster.connected_members();
    members.retain(|node| cluster.context.view.copy_policy(*node) == CopyPolicy::Own);
    cluster.names_of(members)
}

/// Ends the membership, and makes the shared caches local. Only those whose owner key (`owner_seed`) this node has keep
/// their signing key, since the others belong to the cluster. The caller holds the membership lock.
pub(crate) async fn detach(services: &Arc<Services>, cluster: Arc<Cluster>) -> Result<(), Failure> {
    let announcer = Arc::clone(&cluster.member.announcer);
    // Quarantines must outlast the membership. This may fail: leaving must work on a full disk.
    if let Err(error) = blocking(move || announcer.save_quarantines()).await {
        tracing::warn!(
            cause = chain(&error),
            "an unattended push may bring quarantined paths back"
        );
    }
    let is_id_shared = is_id_shared(&cluster).await;
    if !is_id_shared {
        announce_departure(&cluster.context, &cluster.member.records).await;
    }
    services.set_cluster(None);
    cluster.stop().await;
    cluster.context.log.drain().await;
    let local = Arc::clone(&services.local);
    let done = blocking(move || -> Result<_, Failure> {
        let files = ClusterFiles::new(&local.data);
        let caches = &local.caches;
        files.save_owned_keys(cluster.id)?;
        files.keep_id_until(cluster.id, id_kept_until(&cluster.context))?;
        for cache in caches.shared() {
            // Before a rejoin has finished, the time of the first departure still applies.
            if cache.settings.left.is_none() {
                log_failure(backdate_pins(&local.store, &cache.name));
            }
            match files.owner_seed(&cache.id)? {
                Some(_) => caches.unshare(&cache.name, cluster.id)?,
                None => caches.unshare_without_key(&cache.name, cluster.id)?,
            };
        }
        files.leave()?;
        if is_id_shared {
            let replaced = local.replace_identity(Identity::generate());
            replaced.map_err(Failure::internal)?;
            files.keep_id_until(cluster.id, FOR_GOOD)?;
        }
        Ok(())
    });
    done.await
}

/// Whether another machine has used this node's id, as after a disk was cloned: the id's log has two histories, or the
/// cluster has forgotten the id as a CI job that ended, or a clone was detected. This node then takes a new id when it
/// leaves, and gives up neither membership nor rights, since the other machine would lose them too.
async fn is_id_shared(cluster: &Cluster) -> bool {
    let clones = Arc::clone(&cluster.context.members.clones);
    cluster.context.view.has_forked(cluster.context.me)
        || cluster.context.view.is_forgotten(cluster.context.me)
        || blocking(move || clones.has_clone_run()).await
}

/// Starts the node's part in its cluster, if any, and releases requests waiting for it.
///
/// **Errors**: [`ClusterStartError`]; the node should then not run, as it would act as a standalone node.
pub(crate) async fn resume(services: &Arc<Services>) -> Result<(), ClusterStartError> {
    let files = ClusterFiles::new(&services.local.data);
    let (credentials, joining) = blocking(move || (files.load(), files.joining_addresses())).await;
    let start_reason = joining.map_or(StartReason::Resumed, StartReason::Joining);
    let cluster = match credentials? {
        Some(credentials) => Some(launch(services, credentials, start_reason).await?),
        None => None,
    };
    services.set_cluster(cluster);
    Ok(())
}

pub(crate) fn require_no_cluster(services: &Services) -> Result<(), Failure> {
    if services.cluster.get().is_some() {
        let message = "this node is in a cluster already";
        return Err(Failure::new(ErrorKind::InCluster, message));
    }
    Ok(())
}

pub(crate) async fn found_cluster(
    services: &Arc<Services>,
    name: Option<String>,
    should_share: impl Fn(&Cache) -> bool + Send + 'static,
) -> Result<Arc<Cluster>, Failure> {
    require_no_cluster(services)?;
    let misnamed = |error| Failure::bad_request(format!("name of the cluster: {error}"));
    let name = name.unwrap_or_else(host_name).parse().map_err(misnamed)?;
    let key = ClusterKey::from_seed(random());
    let genesis = key.create_genesis(name, random());
    let credentials = founder(&services.local.identity(), genesis, key);
    let files = ClusterFiles::new(&services.local.data);
    let credentials =
        blocking(move || files.save_as_founder(&credentials).map(|()| credentials)).await?;
    let cluster = start(services, credentials, StartReason::Founded).await?;
    let shared = Arc::clone(&cluster);
    let done = services.blocking(move |services| {
        for cache in services.local.caches.snapshot().values() {
            if should_share(cache) && cache.settings.shared_as.is_none() {
                shared.member.configs.share(cache)?;
            }
        }
        Ok(())
    });
    done.await.map_err(|error: LogChangeError| {
        tracing::error!(cause = chain(&error), "a cache could not be shared");
        Failure::internal(error)
    })?;
    Ok(cluster)
}

/// Starts the membership with stored credentials. If that fails, deletes them, so that the node is in no cluster.
pub(crate) async fn start(
    services: &Arc<Services>,
    credentials: Credentials,
    start_reason: StartReason,
) -> Result<Arc<Cluster>, Failure> {
    match launch(services, credentials, start_reason).await {
        Ok(cluster) => {
            services.set_cluster(Some(Arc::clone(&cluster)));
            Ok(cluster)
        }
        Err(error) => {
            tracing::error!(cause = chain(&error), "start the cluster");
            let files = ClusterFiles::new(&services.local.data);
            if let Err(error) = blocking(move || files.leave()).await {
                tracing::error!(cause = chain(&error), "the cluster's files remain");
            }
            let hint = if error.is_port_taken() {
                "; another node may run there: choose another port with mesh.listen or \
                 ATTIC_NODE_MESH_LISTEN, and start this node again"
            } else {
                ""
            };
            let message = format!("{}{hint}", chain(&error));
            Err(Failure::new(ErrorKind::Internal, message))
        }
    }
}

/// Starts a cluster's parts, its event loop, and the rest of an unfinished join.
async fn launch(
    services: &Arc<Services>,
    credentials: Credentials,
    start_reason: StartReason,
) -> Result<Arc<Cluster>, ClusterStartError> {
    let jobs = &services.jobs;
    let resolver = &services.resolver;
    let checker = &services.bucket_checker;
    let (cluster, events) =
        Cluster::start(jobs, resolver, checker, credentials, start_reason).await?;
    let cluster = Arc::new(cluster);
    let reactor = react(Arc::clone(services), Arc::clone(&cluster), events);
    cluster.context.tasks.spawn_once("reactor", reactor);
    if cluster.is_joining() {
        let work = first_sync::run(Arc::clone(services), Arc::clone(&cluster));
        cluster.context.tasks.spawn_once("first sync", work);
    }
    Ok(cluster)
}
