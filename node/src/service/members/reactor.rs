//! The cluster's event loop: applies the changes that other members' logs cause in the directory, and passes their
//! queries to `peer_requests.rs`.

use std::collections::BTreeMap;
use std::sync::Arc;

use attic_p2p::directory::ViewChange;
use tokio::sync::mpsc;

use crate::cluster::caches::apply::DirectoryApplier;
use crate::cluster::caches::steps::{ApplyStep, ApplySteps, steps_at_start};
use crate::cluster::directory::events::ClusterEvent;
use crate::cluster::replica::driver::{ReactorEvent, ReactorQueues};
use crate::cluster::replica::writer::HasLogWriter;
use crate::cluster::start::LogComponents;
use crate::service::Services;
use crate::service::cluster::Cluster;
use crate::service::members::peer_requests::respond;
use crate::sys::task::spawn;

/// Handles runtime events until the channels close.
pub(crate) async fn react(services: Arc<Services>, cluster: Arc<Cluster>, queues: ReactorQueues) {
    // Update the privacy history first: the logs may be from an earlier version, or ahead of it after a crash.
    run_step(&cluster, ApplyStep::PrivateHistory).await;
    let reads = handle_queue(Arc::clone(&services), Arc::clone(&cluster), queues.reads);
    tokio::join!(reads, handle_queue(services, cluster, queues.in_order));
}

async fn handle_queue(
    services: Arc<Services>,
    cluster: Arc<Cluster>,
    mut queue: mpsc::Receiver<ReactorEvent>,
) {
    let events = &cluster.context.events;
    while let Some(next) = queue.recv().await {
        match next {
            ReactorEvent::DirectoryChanged(changes) => {
                record_pushes(&services, &changes);
                let cluster = Arc::clone(&cluster);
                let writer = Arc::clone(&cluster.parts.writer);
                writer
                    .blocking(move |_| apply_changes(&cluster, changes))
                    .await;
            }
            ReactorEvent::PeerUp(node) => {
                tracing::debug!(%node, "connected");
                cluster.finder.on_peer_connected(&node);
                events.send(ClusterEvent::PeerConnected);
                events.send(ClusterEvent::PeersChanged);
                run_step(&cluster, ApplyStep::Grants).await;
            }
            ReactorEvent::PeerDown(node)
                if cluster.context.network.status().is_on_demand(&node) =>
            {
                tracing::debug!(%node, "disconnected");
            }
            ReactorEvent::PeerDown(node) => {
                tracing::info!(%node, "a member disconnected");
            }
            ReactorEvent::PeerReached(node, address) => cluster.addresses.remember(node, address),
            ReactorEvent::PeerQuery { from, query, reply } => {
                let services = Arc::clone(&services);
                let cluster = Arc::clone(&cluster);
                // Bounded by the limit on peers' requests in flight.
                spawn(async move {
                    let response = respond(&services, cluster, from, query).await?;
                    // The requester may be gone.
                    reply.send(response.encode()).ok()
                });
            }
            ReactorEvent::LogWritable => {
                let services = Arc::clone(&services);
                let parts = cluster.parts.clone();
                let writer = &cluster.parts.writer;
                writer
                    .blocking(move |_| write_due_records(&services, &parts))
                    .await;
                cluster.parts.announcer.retry_due.notify_one();
            }
        }
    }
}

async fn run_step(cluster: &Cluster, step: ApplyStep) {
    let follow = move |applier: &DirectoryApplier| applier.run_or_retry(ApplySteps::from([step]));
    cluster.parts.applier.blocking(follow).await;
}

/// Writes the records that have waited for this node's log to become writable.
fn write_due_records(services: &Services, parts: &LogComponents) {
    let records = &parts.member_records;
    records.introduce();
    records.announce_revoked_tokens(&services.tokens).detach();
    parts.applier.run_or_retry(steps_at_start());
}

/// Applies directory changes locally. Caches and pins come first because they determine which paths are needed.
pub(crate) fn apply_changes(cluster: &Cluster, changes: Vec<ViewChange>) {
    let parts = &cluster.parts;
    let events = &cluster.context.events;
    let done = parts.applier.apply_changes(&changes);
    if done.contains(&ApplyStep::Members) {
        ban_revoked(cluster);
    }
    let mut paths = BTreeMap::<_, Vec<_>>::new();
    for change in changes {
        match change {
            ViewChange::Path { cache, hash } => {
                cluster.finder.forget(cache, &hash);
                paths.entry(cache).or_default().push(hash);
                if let Some(keeper) = cluster.keeper() {
                    let dots = cluster.view.dots_not_durable(cache, hash);
                    if !dots.is_empty() {
                        keeper.writer.enqueue((cache, hash), &dots);
                    }
                }
            }
            ViewChange::Attachment { cache, hash } => parts.promises.queue.paths.add((cache, hash)),
            ViewChange::Durable(node) => {
                events.send(ClusterEvent::DurableChanged);
                if node != cluster.context.me
                    && let Some(bucket) = cluster.bucket()
                {
                    bucket.refresh_due.notify_one();
                }
            }
            ViewChange::Cache(_) => {
                // Journal the change now, so that a rebuild from the bucket cannot bring back a retired key.
                if let Some(keeper) = cluster.keeper() {
                    keeper.writer.backlog.request_journal_write();
                }
            }
            ViewChange::PromiseWithdrawn(_) => events.send(ClusterEvent::CopiesChanged),
            ViewChange::Grant(_)
            | ViewChange::Member(_)
            | ViewChange::Holders(_)
            | ViewChange::Pins(_)
            | ViewChange::Everything => {}
        }
    }
    for (cache, hashes) in paths {
        parts.planner.on_records_changed(cache, &hashes);
    }
    if done.contains(&ApplyStep::AllPaths) {
        if let Some(backlog) = cluster.backlog() {
            backlog.queue.request_scan();
        }
        if let Some(bucket) = cluster.bucket() {
            bucket.refresh_due.notify_one();
        }
        events.send(ClusterEvent::DurableChanged);
    }
    events.send(ClusterEvent::DirectoryApplied);
}

fn ban_revoked(cluster: &Cluster) {
    for node in cluster.context.network.peer_ids() {
        if cluster.view.is_revoked(node) {
            let context = cluster.context.clone();
            spawn(async move { context.ban_revoked(node).await });
        }
    }
}

fn record_pushes(services: &Services, changes: &[ViewChange]) {
    for change in changes {
        if let ViewChange::Path { cache, hash } = change
            && let Some(cache) = services.local.caches.find_shared(cache)
        {
            services.recent_pushes.record(&cache, *hash);
        }
    }
}
