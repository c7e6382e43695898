//! The cluster's event loop. It applies the directory's changes to this node, and passes the members' queries to
//! `peer_requests.rs`.

use std::collections::BTreeMap;
use std::sync::Arc;

use attic_p2p::directory::DirectoryChange;
use attic_p2p::ids::NodeId;
use tokio::sync::mpsc;

use crate::cluster::caches::steps::{ApplyStep, ApplySteps, steps_at_start};
use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::member::Member;
use crate::cluster::replica::driver::{ReactorEvent, ReactorQueues};
use crate::directory::events::ClusterEvent;
use crate::service::Services;
use crate::service::cluster::Cluster;
use crate::service::peer_requests::respond;
use crate::sys::task::spawn;

/// Handles events until the channels close. Read-only queries have their own queue, so that they can overtake others.
pub(crate) async fn react(services: Arc<Services>, cluster: Arc<Cluster>, queues: ReactorQueues) {
    // The saved list of paths that must stay private comes first: after an upgrade or a crash, it may lag the logs.
    run_step(&cluster, ApplyStep::PrivateHistory).await;
    let reads = handle_queue(Arc::clone(&services), Arc::clone(&cluster), queues.reads);
    tokio::join!(reads, handle_queue(services, cluster, queues.in_order));
}

async fn handle_queue(
    services: Arc<Services>,
    cluster: Arc<Cluster>,
    mut queue: mpsc::Receiver<ReactorEvent>,
) {
    let member = &cluster.member;
    let events = &cluster.context.events;
    while let Some(next) = queue.recv().await {
        match next {
            ReactorEvent::DirectoryChanged(changes) => {
                add_to_recent_pushes(&services, &changes);
                let cluster = Arc::clone(&cluster);
                let applied = member.blocking(move |_| apply_changes(&cluster, changes));
                applied.await;
            }
            ReactorEvent::PeerUp(node) => {
                tracing::debug!(%node, "connected");
                events.send(ClusterEvent::PeerConnected);
                events.send(ClusterEvent::PeersChanged);
                // The new peer may still need keys of caches, which this step grants.
                run_step(&cluster, ApplyStep::Grants).await;
            }
            ReactorEvent::PeerDown(node) => on_peer_down(member, node),
            ReactorEvent::PeerReached(node, address) => member.addresses.remember(node, address),
            ReactorEvent::PeerAdvertised(node, addresses) => {
                member.addresses.remember_advertised(node, addresses);
            }
            ReactorEvent::PeerQuery { from, query, reply } => {
                let services = Arc::clone(&services);
                let cluster = Arc::clone(&cluster);
                // The number of these tasks is bounded by the network's limit on peers' requests in flight.
                spawn(async move {
                    let response = respond(&services, cluster, from, query).await?;
                    // The requester may be gone.
                    reply.send(response.encode()).ok()
                });
            }
            ReactorEvent::LogWritable => {
                let services = Arc::clone(&services);
                let written = member.blocking(move |member| write_due_records(&services, member));
                written.await;
                member.announcer.retry_due.notify_one();
            }
        }
    }
}

fn on_peer_down(member: &Member, node: NodeId) {
    let context = &member.context;
    // A large cluster opens and closes connections as needed, so this is routine.
    if context.network.status().is_on_demand(&node) {
        tracing::debug!(%node, "disconnected");
    } else {
        tracing::info!(%node, "a member disconnected");
    }
}

async fn run_step(cluster: &Cluster, step: ApplyStep) {
    let follow = move |member: &Member| member.applier.run_or_retry(ApplySteps::from([step]));
    cluster.member.blocking(follow).await;
}

/// After its start, a node writes nothing until it is sure that no peer has a newer part of its log, which it would
/// contradict. This writes the records that have waited for that. `introduce` writes its certificate and heartbeat.
fn write_due_records(services: &Services, member: &Member) {
    let records = &member.records;
    records.introduce();
    records.announce_revoked_tokens(&services.tokens).detach();
    member.applier.run_or_retry(steps_at_start());
}

/// Applies directory changes locally. Caches and pins come first: they determine what is needed.
pub(crate) fn apply_changes(cluster: &Cluster, changes: Vec<DirectoryChange>) {
    let member = &cluster.member;
    let events = &cluster.context.events;
    let steps_run = member.applier.apply_changes(&changes);
    if steps_run.contains(&ApplyStep::Members) {
        ban_revoked(cluster);
    }
    // `AllPaths` runs when any path may have changed.
    let mut must_check_bucket = steps_run.contains(&ApplyStep::AllPaths);
    let mut paths = BTreeMap::<_, Vec<_>>::new();
    for change in changes {
        match change {
            DirectoryChange::Path { cache, hash } => {
                // The cached result of looking the path up is now stale. A keeper queues the path for the bucket.
                member.finder.forget(cache, &hash);
                paths.entry(cache).or_default().push(hash);
                if let Some(keeper) = cluster.keeper() {
                    let dots = cluster.context.view.dots_not_durable(cache, hash);
                    if !dots.is_empty() {
                        keeper.uploader.enqueue((cache, hash), &dots);
                    }
                }
            }
            // The path has a new build log or realisation, which may need copies.
            DirectoryChange::Attachment { cache, hash } => {
                member.context.queue.paths.add((cache, hash))
            }
            DirectoryChange::Durable(node) => {
                // If another keeper has written to the bucket, this node's index of the bucket is out of date.
                events.send(ClusterEvent::DurableChanged);
                if node != cluster.context.me
                    && let Some(bucket) = &cluster.context.bucket
                {
                    bucket.refresh_due.notify_one();
                }
            }
            DirectoryChange::Cache(_) => {
                // The change may have retired a signing key. The journal is updated now, so that a cluster that is
                // rebuilt from the bucket does not get that key back.
                if let Some(keeper) = cluster.keeper() {
                    keeper.backlog.request_journal_write();
                }
            }
            DirectoryChange::PromiseWithdrawn(_) => events.send(ClusterEvent::CopiesChanged),
            // A former keeper's journal has to be read, and a revoked one's paths have to be made durable again.
            DirectoryChange::Member(node) => {
                must_check_bucket |= cluster.context.view.is_former_keeper(node);
            }
            DirectoryChange::Grant(_)
            | DirectoryChange::Holders(_)
            | DirectoryChange::Pin { .. }
            | DirectoryChange::Everything => {}
        }
    }
    for (cache, hashes) in paths {
        // The planner decides whether this node must now fetch, update or delete these paths.
        member.planner.on_records_changed(cache, &hashes);
    }
    if must_check_bucket {
        if let Some(backlog) = cluster.backlog() {
            backlog.queue.request_scan();
        }
        if let Some(bucket) = &cluster.context.bucket {
            bucket.refresh_due.notify_one();
        }
        events.send(ClusterEvent::DurableChanged);
    }
    events.send(ClusterEvent::DirectoryApplied);
}

fn ban_revoked(cluster: &Cluster) {
    for node in cluster.context.connected() {
        if cluster.context.view.is_revoked(node) {
            let context = cluster.context.clone();
            spawn(async move { context.ban_revoked(node).await });
        }
    }
}

fn add_to_recent_pushes(services: &Services, changes: &[DirectoryChange]) {
    for change in changes {
        if let DirectoryChange::Path { cache, hash } = change
            && let Some(cache) = services.local.caches.find_shared(cache)
        {
            services.pushes.recent.record(&cache, *hash);
        }
    }
}
