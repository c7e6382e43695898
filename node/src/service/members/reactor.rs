//! Handles the events of the cluster: applies the records of other members, and passes their
//! queries on.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use attic_p2p::copies::Depth;
use attic_p2p::directory::Change;
use tokio::sync::mpsc;

use crate::cluster::caches::configs::CacheConfigs;
use crate::cluster::directory::events::ClusterEvent;
use crate::cluster::replica::runtime::{News, RuntimeEvent};
use crate::cluster::replica::share_error::{ShareError, log_failure};
use crate::cluster::replica::writer::Writes;
use crate::cluster::start::Owners;
use crate::service::Services;
use crate::service::cluster::Cluster;
use crate::service::members::peer_requests::respond;
use crate::sys::task::spawn;

/// Handles runtime events until the channels close.
pub(crate) async fn react(services: Arc<Services>, cluster: Arc<Cluster>, news: News) {
    // The logs on disk may be those of an earlier version, or ahead of the history after a crash.
    let applier = &cluster.owners.applier;
    log_failure(
        applier
            .blocking(|applier| applier.remember_private(&[Change::Everything]))
            .await,
    );
    let reads = handle_queue(Arc::clone(&services), Arc::clone(&cluster), news.reads);
    tokio::join!(reads, handle_queue(services, cluster, news.in_order));
}

async fn handle_queue(
    services: Arc<Services>,
    cluster: Arc<Cluster>,
    mut news: mpsc::Receiver<RuntimeEvent>,
) {
    let events = &cluster.context.events;
    while let Some(next) = news.recv().await {
        match next {
            RuntimeEvent::Changed(changes) => {
                note_pushes(&services, &changes);
                let cluster = Arc::clone(&cluster);
                let writer = Arc::clone(&cluster.owners.writer);
                writer
                    .blocking(move |_| apply_changes(&cluster, changes))
                    .await;
            }
            RuntimeEvent::PeerUp(node) => {
                tracing::debug!(%node, "connected");
                events.send(ClusterEvent::PeerConnected);
                events.send(ClusterEvent::PeersChanged);
                log_failure(
                    cluster
                        .owners
                        .configs
                        .blocking(CacheConfigs::grant_to_all)
                        .await,
                );
            }
            RuntimeEvent::PeerDown(node)
                if cluster.context.network.status().is_on_demand(&node) =>
            {
                tracing::debug!(%node, "disconnected");
            }
            RuntimeEvent::PeerDown(node) => {
                tracing::info!(%node, "a member disconnected");
            }
            RuntimeEvent::Reached(node, address) => cluster.addresses.remember(node, address),
            RuntimeEvent::Asked { from, query, reply } => {
                let services = Arc::clone(&services);
                let cluster = Arc::clone(&cluster);
                // Bounded by the limit on peers' requests in flight.
                spawn(async move {
                    let answer = respond(&services, cluster, from, query).await?;
                    // The requester may be gone.
                    reply.send(answer.encode()).ok()
                });
            }
            RuntimeEvent::Writable => {
                let services = Arc::clone(&services);
                let owners = cluster.owners.clone();
                let caught_up = cluster
                    .owners
                    .writer
                    .blocking(move |_| write_due_records(&services, &owners));
                log_failure(caught_up.await);
                cluster.owners.announcer.retry_due.notify_one();
            }
        }
    }
}

/// Writes what has waited for the log to become writable.
fn write_due_records(services: &Services, owners: &Owners) -> Result<(), ShareError> {
    let Owners {
        member_records,
        retention,
        configs,
        applier,
        ..
    } = owners;
    member_records.introduce();
    member_records
        .announce_revoked_tokens(&services.tokens)
        .detach();
    applier.take_reader_keys()?;
    configs.reannounce_caches()?;
    applier.adopt_caches()?;
    applier.take_keys()?;
    log_failure(configs.merge_configs());
    // An older version did not issue all grants.
    log_failure(configs.grant_to_all());
    applier.finish_rejoining()?;
    retention.follow_all_pins()?;
    services.local.period_changed.notify_one();
    Ok(())
}

/// Applies directory changes locally. Caches and pins come first because they determine which paths
/// are needed. A failed step is logged and the rest still run.
pub(crate) fn apply_changes(cluster: &Cluster, changes: Vec<Change>) {
    let Owners {
        announcer,
        promises,
        planner,
        retention,
        configs,
        applier,
        ..
    } = &cluster.owners;
    let events = &cluster.context.events;
    let is_any = |wanted: fn(&Change) -> bool| changes.iter().any(wanted);
    let mut everything = is_any(|change| matches!(change, Change::Everything));
    let caches = is_any(|change| matches!(change, Change::Cache(_) | Change::Grant(_)));
    let members = is_any(|change| matches!(change, Change::Member(_)));
    // Local settings follow these, and a member that has left cannot send its log again.
    if caches || members || everything {
        log_failure(cluster.view.sync_logs());
    }
    if members || everything {
        members_changed(cluster);
        events.send(ClusterEvent::PeersChanged);
    }
    if caches || members || everything {
        everything |= log_failure(applier.take_reader_keys()).unwrap_or(false);
        if everything {
            events.send(ClusterEvent::HoldersChanged);
        }
        log_failure(applier.adopt_caches());
        let has_new_key = log_failure(applier.take_keys()).unwrap_or(false);
        // A cache created during a join may appear in the log after the new member.
        if has_new_key
            || members
            || everything
            || is_any(|change| matches!(change, Change::Cache(_)))
        {
            log_failure(configs.merge_configs());
            log_failure(configs.grant_to_all());
        }
        retention.forget_unused();
        cluster.context.local.period_changed.notify_one();
    }
    if everything {
        log_failure(applier.remember_private(&[Change::Everything]));
    } else {
        log_failure(applier.remember_private(&changes));
    }
    let pins = changes.iter().filter_map(|change| match change {
        Change::Pins(cache) => Some(*cache),
        _ => None,
    });
    for cache in pins.collect::<BTreeSet<_>>() {
        log_failure(retention.follow_pins(cache));
    }
    if everything || caches {
        log_failure(retention.follow_all_pins());
    }
    let mut paths = BTreeMap::<_, Vec<_>>::new();
    for change in changes {
        match change {
            Change::Path { cache, hash } => {
                cluster.finder.forget(cache, &hash);
                paths.entry(cache).or_default().push(hash);
                if let Some(keeper) = cluster.keeper() {
                    let dots = cluster.view.dots_not_durable(cache, hash);
                    if !dots.is_empty() {
                        keeper.writer.enqueue((cache, hash), &dots);
                    }
                }
            }
            Change::Attachment { cache, hash } => promises.queue.paths.add((cache, hash)),
            Change::Durable(node) => {
                events.send(ClusterEvent::DurableChanged);
                if node != cluster.context.me
                    && let Some(bucket) = cluster.bucket()
                {
                    bucket.refresh_due.notify_one();
                }
            }
            Change::Cache(_) => {
                // A rebuild must not bring back a key that has just ended.
                if let Some(keeper) = cluster.keeper() {
                    keeper.writer.backlog.request_journal();
                }
            }
            Change::Withdrawn(_) => events.send(ClusterEvent::CopiesChanged),
            Change::Grant(_)
            | Change::Member(_)
            | Change::Holders(_)
            | Change::Pins(_)
            | Change::Everything => {}
        }
    }
    for (cache, hashes) in paths {
        planner.records_changed(cache, &hashes);
    }
    log_failure(applier.finish_rejoining());
    if everything {
        promises.queue.request_sweep(Depth::Records);
        if cluster.view.is_writable() {
            announcer.retry_due.notify_one();
        }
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

/// Bans revoked peers, and updates the gate.
fn members_changed(cluster: &Cluster) {
    for node in cluster.context.network.peer_ids() {
        if cluster.view.is_revoked(node) {
            let context = cluster.context.clone();
            spawn(async move { context.ban_revoked(node).await });
        }
    }
    cluster
        .view
        .with_directory(|directory| cluster.members.follow(directory));
}

fn note_pushes(services: &Services, changes: &[Change]) {
    for change in changes {
        if let Change::Path { cache, hash } = change
            && let Some(cache) = services.local.caches.find_shared(cache)
        {
            services.recent_pushes.note(&cache, *hash);
        }
    }
}
