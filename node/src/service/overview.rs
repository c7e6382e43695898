//! Describes the node, its cluster and its bucket.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use attic_p2p::ids::CacheId;
use attic_p2p::membership::Role as MemberRole;
use attic_store::StoreError;

use crate::api::bucket::{BucketRequests, BucketView};
use crate::api::cluster::{
    ClusterCache, ClusterStatus, ClusterView, LogUsage, RenamedCache, Reporter, Revoked,
};
use crate::api::failure::Failure;
use crate::api::insight::SentBytes;
use crate::api::{CacheUsage, Status, UsageReply};
use crate::caches::Cache;
use crate::cluster::Mesh;
use crate::cluster::slot::mesh_of;
use crate::local::Local;
use crate::local::rows::each_row;
use crate::metrics::{Source, rss_bytes};
use crate::service::peers::{role, views};
use crate::service::probes::{BUCKET_TIMEOUT, Freshness};
use crate::service::{Services, health};
use crate::sys::clock::unix_now;
use crate::sys::task::blocking;

/// The state of this node.
pub(crate) async fn node(services: &Arc<Services>, freshness: Freshness) -> Status {
    let metrics = &services.local.metrics;
    let (cluster, peers) = services.blocking(|it| (brief(it), views(it))).await;
    let gc = services.upkeep.collections.status();
    let sent = |source| metrics.sent(source).get();
    let mut status = Status {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        peer_id: services.local.identity().peer_id().to_string(),
        data_dir: services.local.config.data_dir.display().to_string(),
        addresses: services.addresses.get().cloned().unwrap_or_default(),
        started_at: services.started_at,
        ready: services.is_ready(),
        rss_bytes: rss_bytes(),
        connections: u64::try_from(metrics.connections.get()).unwrap_or(0),
        push_sessions: services.sessions.len() as u64,
        narinfo_hits: metrics.narinfo_hits_total(),
        narinfo_misses: metrics.narinfo_misses.get(),
        nar_bytes_sent: metrics.nar_sent.get(),
        store: services.local.usage(),
        cluster,
        bucket: bucket(services, freshness).await,
        upstreams: services.upstreams.status(&services.local.caches),
        problems: Vec::new(),
        sent: SentBytes {
            local: sent(Source::Local),
            peers: sent(Source::Peer),
            nix_stores: sent(Source::NixStore),
            bucket: sent(Source::S3),
            upstreams: sent(Source::Upstream),
        },
        nix_store: services.sharing_status(),
        next_collection_at: gc.next_at,
        now: Some(unix_now()),
    };
    status.problems = health::problems(&status, &peers, &gc, unix_now());
    let exclude_fault = services.local.config.exclude_fault.as_ref();
    status.problems.extend(exclude_fault.map(health::exclude));
    if let Some(mesh) = services.mesh.get() {
        let ahead = services.probes.clock_ahead(&mesh, freshness).await;
        status.problems.extend(ahead.and_then(health::clock));
    }
    status.problems.sort_by_key(|problem| problem.severity);
    status
}

/// The cluster as this node sees it.
pub(crate) async fn cluster(services: &Arc<Services>) -> Result<ClusterView, Failure> {
    let mesh = mesh_of(&services.mesh)?;
    let certified = mesh.members.certificate().map(|own| own.value().role);
    let (_, segments, bytes) = mesh.view.sizes();
    let known = mesh.view.caches();
    let snapshot = services.local.caches.snapshot();
    let shared = snapshot.values().filter_map(|cache| {
        let id = cache.settings.shared_as?;
        let (_, _, config) = known.iter().find(|(known, _, _)| *known == id)?;
        Some((id, cache, config))
    });
    let view = mesh.view.clone();
    let ids: Vec<CacheId> = shared.clone().map(|(id, _, _)| id).collect();
    let paths = blocking(move || ids.into_iter().map(|id| view.count_paths(id)).sum()).await;
    let caches = shared.map(|(id, cache, config)| ClusterCache {
        name: cache.name.clone(),
        founded_as: cache.settings.founded_as.clone(),
        public_keys: config.public_keys.iter().map(ToString::to_string).collect(),
        public: config.public,
        writable: cache.secret.is_some(),
        readers: mesh.view.readers(id).max(1),
    });
    let addresses = mesh.addresses(&services.local.config.cluster);
    Ok(ClusterView {
        cluster: mesh.cluster,
        name: mesh.name.clone(),
        node: mesh.me,
        role: role(certified),
        certificate_expires: mesh.certificate_expires(),
        revoked: revoked(&mesh),
        forked: mesh.view.is_quarantined(mesh.me),
        issuer: mesh.members.issues(),
        keeper: certified == Some(MemberRole::Keeper),
        members: members(&mesh),
        connected: mesh.network.peers().len() as u64,
        addresses: addresses.iter().map(ToString::to_string).collect(),
        caches: caches.collect(),
        paths,
        log: LogUsage { segments, bytes },
        bucket: current(services).await,
    })
}

/// A cluster summary; `None` outside a cluster.
pub(crate) fn brief(services: &Services) -> Option<ClusterStatus> {
    let mesh = services.mesh.get()?;
    let status = mesh.network.status();
    Some(ClusterStatus {
        name: mesh.name.clone(),
        members: members(&mesh),
        connected: status.peers.len() as u64,
        banned: mesh.kept_out(&status),
        renamed: renamed(services),
        certificate_expires: mesh.certificate_expires(),
        revoked: revoked(&mesh),
        forked: mesh.view.is_quarantined(mesh.me),
        untold_paths: mesh.announcer.unannounceable_paths(),
    })
}

/// Number of members, including this node even if its log does not show that yet.
fn members(mesh: &Mesh) -> u64 {
    let known = mesh.view.members();
    let is_counted = known.iter().any(|member| member.node == mesh.me) || mesh.view.is_out(mesh.me);
    known.len() as u64 + u64::from(!is_counted)
}

/// Shared caches renamed on this node, ordered by local name.
fn renamed(services: &Services) -> Vec<RenamedCache> {
    let snapshot = services.local.caches.snapshot();
    let renamed = snapshot.values().filter_map(|cache| {
        let from = cache.settings.founded_as.clone()?;
        let to = cache.name.clone();
        Some(RenamedCache { from, to })
    });
    renamed.collect()
}

/// Evidence of this node's revocation. Claims by non-members are ignored.
fn revoked(mesh: &Mesh) -> Option<Revoked> {
    let proven_at = mesh.members.own_revocation().map(|own| own.at.0);
    let reporters = mesh.members.shut_out_by().into_iter();
    let reporters = reporters.filter(|node| mesh.view.member(*node).is_some());
    let said_by = Vec::from_iter(reporters.map(|node| Reporter {
        node,
        name: mesh.names.of(&node, None).name,
    }));
    (proven_at.is_some() || !said_by.is_empty()).then_some(Revoked { proven_at, said_by })
}

/// The bucket's status after a probe; `None` without a bucket.
pub(crate) async fn current(services: &Arc<Services>) -> Option<BucketView> {
    bucket(services, Freshness::Current).await
}

async fn bucket(services: &Arc<Services>, freshness: Freshness) -> Option<BucketView> {
    let is_silent = match services.mesh.get() {
        Some(mesh) => services.probes.is_bucket_silent(&mesh, freshness).await,
        None => false,
    };
    let mut view = services.blocking(|services| known(services)).await?;
    if is_silent {
        view.reachable = false;
        view.last_error = Some(format!("no answer in {} s", BUCKET_TIMEOUT.as_secs()));
    }
    Some(view)
}

/// The bucket's last known status, without a request. Scans the directory.
fn known(services: &Services) -> Option<BucketView> {
    let (remote, name) = services.local.open_bucket("")?;
    let mesh = services.mesh.get();
    let mesh = mesh.as_deref();
    let shared = mesh.and_then(|mesh| mesh.bucket.as_ref());
    let health = remote.health();
    let progress = mesh.map(|mesh| mesh.backlog.progress()).unwrap_or_default();
    let seconds = |at: SystemTime| at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let counters = remote.counters();
    let all = [
        &counters.put,
        &counters.get,
        &counters.head,
        &counters.list,
        &counters.delete,
    ];
    Some(BucketView {
        name: shared.map_or(name, |shared| shared.name.clone()),
        writes: mesh.is_some_and(|mesh| mesh.is_writing_behind()),
        reachable: shared.is_none_or(|shared| shared.is_reachable()),
        last_error: health.last_error,
        failing_since: health.failing_since.map(seconds),
        objects: shared.map_or(0, |shared| shared.index().len()),
        damaged: shared.map_or(0, |shared| shared.damaged_count() as u64),
        waiting: mesh.map_or(0, |mesh| mesh.view.count_not_durable()),
        written: progress.written,
        uploaded: progress.packed,
        written_per_hour: progress.written_per_hour,
        trouble: progress.trouble,
        uncollected: services.upkeep.collections.why_uncollected(),
        requests: BucketRequests {
            put: counters.put.requests,
            get: counters.get.requests,
            head: counters.head.requests,
            list: counters.list.requests,
            delete: counters.delete.requests,
            sent_bytes: counters.put.bytes,
            received_bytes: counters.get.bytes,
            throttled: all.iter().map(|counters| counters.throttled).sum(),
        },
    })
}

/// The space that the store and each cache use. Blocks.
pub(crate) fn usage(local: &Local) -> Result<UsageReply, StoreError> {
    let snapshot = local.caches.snapshot();
    let caches = snapshot.values().map(|cache| cache_usage(local, cache));
    Ok(UsageReply {
        caches: caches.collect::<Result<_, _>>()?,
        store: local.usage(),
    })
}

fn cache_usage(local: &Local, cache: &Cache) -> Result<CacheUsage, StoreError> {
    let mut usage = CacheUsage {
        name: cache.name.clone(),
        paths: 0,
        nar_bytes: 0,
        file_bytes: 0,
        quota: cache.settings.quota,
    };
    each_row(local, cache, |row| {
        let nar = local.store.nar(&row.info.nar_hash)?;
        usage.paths += 1;
        usage.nar_bytes += row.info.nar_size;
        usage.file_bytes += nar.map_or(0, |nar| nar.file_size);
        Ok(())
    })?;
    Ok(usage)
}
