//! Builds the responses that describe the node (`GET status`), its cluster (`GET cluster`) and its bucket.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::membership::certificate::{CertIssuer, Certificate};

use crate::api::bucket::{BucketRequestCounts, BucketView};
use crate::api::cluster::{
    ClusterCache, ClusterStatus, ClusterView, RenamedCache, ReplicatedLogSize, RevocationEvidence,
    RevocationReporter,
};
use crate::api::failure::Failure;
use crate::api::health::ProblemKind;
use crate::api::inspect::Problem;
use crate::api::own_builds::OnlyHereReason;
use crate::api::sharing::SharingStatus;
use crate::api::{NodeStatus, Role};
use crate::cluster::context::ClusterContext;
use crate::cluster::membership::members::now;
use crate::cluster::network::addresses::own_addresses;
use crate::cluster::network::port;
use crate::jobs::bucket::backlog::UploadBacklog;
use crate::jobs::copies::lost::lost_paths;
use crate::metrics::rss_bytes;
use crate::service::Services;
use crate::service::cluster::Cluster;
use crate::service::prerequisites::{bucket_key_fault, unmet_prerequisites};
use crate::service::push::own_builds::find_kept_local;
use crate::service::push::servers::SERVER_WAIT;
use crate::service::status::gaps::gap_problems;
use crate::service::status::health;
use crate::service::status::peers::peer_views;
use crate::service::status::probes::{BUCKET_TIMEOUT, ProbeFreshness};
use crate::service::status::public_url::public_url_problems;
use crate::service::status::stalls::{StalledWork, unchosen_builds_problem};
use crate::sys::clock::unix_now;
use crate::sys::file::read_file;
use crate::sys::task::blocking;

/// Gathers the node's status and its problems. `freshness` says how old the probes of the bucket and the clocks may be.
pub(crate) async fn node_status(services: &Arc<Services>, freshness: ProbeFreshness) -> NodeStatus {
    let stalls = StalledWork::find(services).await;
    status_with_stalls(services, stalls, freshness).await
}

/// Like [`node_status`], for a caller that has found the stalled work already.
pub(crate) async fn status_with_stalls(
    services: &Arc<Services>,
    mut stalls: StalledWork,
    freshness: ProbeFreshness,
) -> NodeStatus {
    let metrics = &services.local.metrics;
    // `own_builds` exist only on this machine. The servers are asked why they lack them. The status must be quick, so
    // it waits for only a fraction of the usual time.
    let server_wait = match freshness {
        ProbeFreshness::CachedOnly => SERVER_WAIT / 10,
        _ => SERVER_WAIT / 4,
    };
    let own_builds = match stalls.own_builds.take() {
        Some(findings) => Some(findings.query_servers(server_wait).await),
        None => None,
    };
    let (mut cluster, peers) = services
        .blocking(|services| (cluster_summary(services), peer_views(services)))
        .await;
    if let Some(cluster) = &mut cluster
        && let Some(own) = &own_builds
    {
        // The summary's figures come from a periodic count, which misses the latest pushes, so they are raised here.
        let awaiting_copy = own.count(&[
            OnlyHereReason::Copying,
            OnlyHereReason::NobodyOn,
            OnlyHereReason::NoRoom,
        ]);
        cluster.paths_lacking_copies = cluster.paths_lacking_copies.max(awaiting_copy);
        cluster.paths_with_one_copy = cluster.paths_with_one_copy.max(awaiting_copy);
    }
    let gc = services.jobs.history.status();
    let traffic = services.local.traffic.total(metrics);
    let mut status = NodeStatus {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        peer_id: services.local.identity().peer_id().to_string(),
        data_dir: services.local.config.data_dir.display().to_string(),
        addresses: services.addresses.get().cloned().unwrap_or_default(),
        started_at: services.started_at,
        ready: services.is_ready(),
        rss_bytes: rss_bytes(),
        connections: u64::try_from(metrics.connections.get()).unwrap_or(0),
        push_sessions: services.pushes.sessions.len() as u64,
        narinfo_hits: metrics.narinfo_hits_total(),
        narinfo_misses: metrics.narinfo_misses.get(),
        nar_bytes_sent: metrics.nar_sent.get(),
        store: services.local.usage(),
        cluster,
        bucket: probe_bucket(services, freshness).await,
        upstreams: services.resolver.upstreams.status(&services.local.caches),
        problems: Vec::new(),
        sent: traffic.sent,
        delta_saved_bytes: traffic.delta_saved,
        counted_since: traffic.since,
        nix_store: services.sharing_status(),
        builds: services.builds_status(),
        savings: services.local.traffic.savings(unix_now()),
        next_collection_at: gc.next_at,
        now: unix_now(),
        own_builds,
        dropped_builds: stalls.dropped,
        stayed_builds: services
            .blocking(|services| find_kept_local(services).len() as u64)
            .await,
    };
    let mut problems = health::find_problems(&status, &peers, &gc, unix_now());
    for cause in services.membership.unapplied.lock().iter() {
        problems.push(health::unapplied_problem(cause));
    }
    let refused_reads = services.status.refused_reads.lock().clone();
    for (cache, reads) in &refused_reads {
        problems.push(health::refused_reads_problem(cache, *reads));
    }
    if status.stayed_builds > 0 {
        let unchosen = services.blocking(|services| unchosen_builds_problem(services));
        problems.extend(unchosen.await);
    }
    problems.extend(public_url_problems(services));
    problems.extend(stalls.problems());
    if let Some(cluster) = services.cluster.get() {
        problems.extend(health::check_held_requests(&cluster.sources.held.stalled()));
    }
    problems.extend(services.blocking(|services| dropped_caches(services)).await);
    problems.extend(services.blocking(|services| gap_problems(services)).await);
    let unmet = services.blocking(|services| unmet_prerequisites(&services.local.config));
    problems.extend(unmet.await.into_iter().map(|unmet| unmet.problem));
    let exclude_fault = services.local.config.exclude_error.as_ref();
    problems.extend(exclude_fault.map(health::exclude_problem));
    for (key, pattern) in &services.local.config.regex_like {
        problems.push(health::regex_like_problem(key, pattern));
    }
    let mut failures = services.worker_failures.list();
    if let Some(cluster) = services.cluster.get() {
        failures.extend(cluster.context.tasks.failures.list());
        problems.extend(health::check_join(&cluster.join_state.borrow()));
        let shadowed = shadowed_caches(services);
        problems.extend(shadowed.iter().map(health::shadowed_cache_problem));
        let probes = &services.status.probes;
        let ahead = probes.clock_ahead(&cluster.context, freshness).await;
        problems.extend(ahead.and_then(health::check_clock));
    }
    for (name, cause) in failures {
        problems.push(health::failing_worker(name, cause));
    }
    problems.sort_by_key(|problem| problem.severity);
    status.problems = problems;
    status
}

/// Reports the caches that Nix stopped using when they were destroyed, and that exist again. Blocks on the disk.
fn dropped_caches(services: &Services) -> Vec<Problem> {
    let local = &services.local;
    let names = read_file(&local.data.dropped_caches()).unwrap_or_default();
    names
        .lines()
        .filter(|name| local.caches.find(name).is_some())
        .map(health::dropped_cache_problem)
        .collect()
}

/// Describes the cluster as this node sees it. A member with `--no-key` (`no_key`) writes by having others sign.
pub(crate) async fn cluster_view(services: &Arc<Services>) -> Result<ClusterView, Failure> {
    let cluster = services.require_cluster()?;
    let certificate = cluster.context.members.effective_certificate();
    let role = certificate.map_or(Role::Member, |own| own.role);
    let (_, segments, bytes) = cluster.context.view.sizes();
    let known = cluster.context.view.caches();
    let snapshot = services.local.caches.snapshot();
    let shared = snapshot.values().filter_map(|cache| {
        let id = cache.settings.shared_as?;
        let (_, _, config) = known.iter().find(|(known, _, _)| *known == id)?;
        Some((id, cache, config))
    });
    let view = cluster.context.view.clone();
    let ids: Vec<CacheId> = shared.clone().map(|(id, _, _)| id).collect();
    let paths = blocking(move || ids.into_iter().map(|id| view.count_paths(id)).sum()).await;
    let no_key = cluster.context.is_keyless(cluster.context.me);
    let caches = shared.map(|(id, cache, config)| ClusterCache {
        name: cache.name.clone(),
        founded_as: cache.settings.founded_as.clone(),
        public_keys: config.public_keys.iter().map(ToString::to_string).collect(),
        public: config.public,
        writable: cache.secret.is_some()
            || (no_key && cluster.context.members.may_write(&config.genesis.name)),
        no_key,
        readers: cluster.context.view.count_readers(id).max(1),
    });
    let addresses = own_addresses(&cluster.context);
    let local = Arc::clone(&services.local);
    let taken_port = blocking(move || port::replaced_default_port(&local)).await;
    Ok(ClusterView {
        cluster: cluster.id,
        name: cluster.name.clone(),
        node: cluster.context.me,
        role,
        lasting: is_lasting(&cluster.context),
        certificate_expires: cluster.context.members.certificate_expires(),
        revoked: revocation_evidence(&cluster),
        forked: is_forked(&cluster.context),
        issuer: cluster.context.members.is_admin(),
        keeper: role == Role::Keeper,
        members: count_members(&cluster),
        connected: cluster.connected_members().len() as u64,
        addresses: addresses.iter().map(ToString::to_string).collect(),
        taken_port,
        caches: caches.collect(),
        paths,
        log: ReplicatedLogSize { segments, bytes },
        bucket: bucket_view(services).await,
    })
}

/// Whether this node is revoked, a member says so, or it has forked because a copy of its data has run as the same
/// node.
pub(crate) fn is_shut_out(cluster: &Cluster) -> bool {
    revocation_evidence(cluster).is_some() || is_forked(&cluster.context)
}

fn is_forked(context: &ClusterContext) -> bool {
    context.view.has_forked(context.me) || context.members.clones.is_clone_running()
}

/// Summarises the cluster; `None` outside one. An administrator counts only once its certificate has that right.
pub(crate) fn cluster_summary(services: &Services) -> Option<ClusterStatus> {
    let cluster = services.cluster.get()?;
    let known = cluster.context.members.view();
    let mut admins = BTreeSet::from_iter(cluster.context.view.admins());
    admins.retain(|node| !cluster.context.view.has_pending_rights(*node));
    if known.is_issuer {
        admins.insert(known.node);
    }
    // The last background check counted the paths with too few promises; `stuck` says why they get no more copies.
    let shortage = cluster.member.shortage.under_replicated();
    let mut rights = known.rights.values();
    let stalled = (shortage.paths > 0).then(|| unix_now().saturating_sub(shortage.since));
    Some(ClusterStatus {
        name: cluster.name.clone(),
        members: count_members(&cluster),
        connected: cluster.connected_members().len() as u64,
        banned: cluster.context.banned_count(),
        renamed: renamed_caches(services),
        certificate_expires: cluster.context.members.certificate_expires(),
        revoked: revocation_evidence(&cluster),
        forked: is_forked(&cluster.context),
        // These paths have too many references to fit into a record of the log.
        untold_paths: cluster.member.announcer.count_unannounceable(),
        paths_to_announce: cluster.member.announcer.estimate_unpaged_paths(),
        paths_lacking_copies: shortage.paths,
        paths_with_one_copy: shortage.stuck.single_copy,
        one_copy_is_on_server: shortage.stuck.single_copy > 0 && shortage.stuck.is_single_on_server,
        copies_lack_because: shortage.stuck.reason,
        paths_not_kept: shortage.not_kept,
        paths_without_room: shortage.stuck.without_capacity,
        unrecorded_paths: cluster.member.planner.count_unrecorded_paths(),
        without_copy: lost_paths(&cluster.member),
        // This node is nearly full and cannot hand paths over, because the members with space may only read.
        handover_lacks_writer: cluster.member.capacity.is_missing_writer(),
        copies_stalled_seconds: stalled.unwrap_or(0),
        lasting: is_lasting(&cluster.context),
        admins: admins.len() as u64,
        has_backup: rights.any(|rights| rights.value().has_backup),
        has_bucket: cluster.context.view.has_bucket(),
        lacks_keeper: cluster.context.view.lacks_keeper(),
        former_keepers: cluster.context.view.former_keepers().len() as u64,
        lapsing: lapsing_members(&cluster),
    })
}

/// Removes the names and causes, which may be private, for a local user without a token.
pub(crate) fn redact_for_guest(mut status: NodeStatus) -> NodeStatus {
    for problem in &mut status.problems {
        if problem.kind != ProblemKind::HeldRequest {
            problem.detail.clear();
        }
    }
    if let Some(cluster) = &mut status.cluster {
        cluster.renamed.clear();
        cluster.lapsing.clear();
        cluster.without_copy.paths.clear();
    }
    status.nix_store = redact_sharing(status.nix_store);
    for build in &mut status.builds.under_way {
        build.path = None;
    }
    status.bucket = None;
    status.upstreams = Vec::new();
    status
}

pub(crate) fn redact_sharing(mut status: SharingStatus) -> SharingStatus {
    status.offer.damaged.clear();
    let reason = "this node does not have the key of their cache";
    status.offer.cannot_sign = status.offer.cannot_sign.map(|_| reason.to_owned());
    status
}

/// Whether this node stays a member after its certificate expires, as it does if the cluster's root key has signed it.
fn is_lasting(context: &ClusterContext) -> bool {
    let own = context.members.effective_certificate();
    own.is_some_and(|own| own.issuer == CertIssuer::Cluster)
}

/// Returns the members whose certificates are due for renewal while no administrator is connected, or dialed on demand
/// and so possibly online. A certificate by the cluster's root key needs no renewal.
fn lapsing_members(cluster: &Cluster) -> Vec<String> {
    let context = &cluster.context;
    let status = context.network.status();
    let may_be_present = |node: &NodeId| {
        *node == context.me || context.is_connected(node) || status.is_on_demand(node)
    };
    let view = &context.view;
    if view.admins().iter().any(may_be_present) {
        return Vec::new();
    }
    let needs_renewal = |member: &Certificate| {
        let can_expire = member.issuer != CertIssuer::Cluster;
        can_expire && (member.renew_after()..=member.not_after).contains(&now())
    };
    let members = view.members().into_iter().filter(needs_renewal);
    members
        .map(|member| {
            format!(
                "{} on {}",
                cluster.member.name_of(member.node),
                member.not_after
            )
        })
        .collect()
}

/// Number of members, without other nodes' CI jobs. This node counts even before its log shows it, unless it is
/// excluded (revoked or forked).
fn count_members(cluster: &Cluster) -> u64 {
    let ClusterContext { me, view, .. } = &cluster.context;
    let is_listed = view.members().iter().any(|member| member.node == *me);
    let others = cluster.without_ci_jobs(cluster.other_nodes());
    others.len() as u64 + u64::from(is_listed || !view.is_excluded(*me))
}

/// Lists the cluster's caches that have another name here, because their original one (`founded_as`) was taken.
fn renamed_caches(services: &Services) -> Vec<RenamedCache> {
    let snapshot = services.local.caches.snapshot();
    let renamed = snapshot.values().filter_map(|cache| {
        let from = cache.settings.founded_as.clone()?;
        let to = cache.name.clone();
        Some(RenamedCache { from, to })
    });
    renamed.collect()
}

/// Returns the [`renamed_caches`] whose original name a local cache has.
fn shadowed_caches(services: &Services) -> Vec<RenamedCache> {
    let mut caches = renamed_caches(services);
    caches.retain(|cache| {
        let same_name = services.local.caches.find(cache.from.as_str());
        same_name.is_some_and(|same_name| same_name.settings.shared_as.is_none())
    });
    caches
}

/// Returns the evidence that this node is revoked: a signed revocation, or unproven reports by known members.
fn revocation_evidence(cluster: &Cluster) -> Option<RevocationEvidence> {
    let proven_at = cluster.context.members.own_revocation().map(|own| own.at.0);
    let reporters = cluster.context.members.revocation_reporters();
    let said_by: Vec<_> = reporters
        .into_iter()
        .filter(|node| cluster.context.view.member(*node).is_some())
        .map(|node| RevocationReporter {
            node,
            name: cluster.member.names.label(&node, None).name,
        })
        .collect();
    (proven_at.is_some() || !said_by.is_empty())
        .then_some(RevocationEvidence { proven_at, said_by })
}

pub(crate) async fn bucket_view(services: &Arc<Services>) -> Option<BucketView> {
    probe_bucket(services, ProbeFreshness::Current).await
}

async fn probe_bucket(services: &Arc<Services>, freshness: ProbeFreshness) -> Option<BucketView> {
    let cluster = services.cluster.get();
    let is_silent = match cluster.and_then(|cluster| cluster.context.bucket.clone()) {
        Some(bucket) => {
            services
                .status
                .probes
                .is_bucket_silent(&bucket, freshness)
                .await
        }
        None => false,
    };
    let mut view = services.blocking(|services| bucket_state(services)).await?;
    if is_silent {
        view.reachable = false;
        view.last_error = Some(format!("no answer in {} s", BUCKET_TIMEOUT.as_secs()));
    }
    Some(view)
}

/// Returns the bucket's last known status, without a request. Scans the directory. `losses` tracks missing objects. If
/// some are missing and this node has never seen the cluster's objects there, it may be the wrong bucket (`is_other`).
fn bucket_state(services: &Services) -> Option<BucketView> {
    let (remote, name) = services.local.bucket.get().cloned()?;
    let cluster = services.cluster.get();
    let cluster = cluster.as_deref();
    let shared = cluster.and_then(|cluster| cluster.context.bucket.as_ref());
    let health = remote.health();
    let progress = cluster
        .and_then(Cluster::backlog)
        .map(UploadBacklog::progress)
        .unwrap_or_default();
    let seconds = |at: SystemTime| at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let counters = remote.counters();
    let all = [
        &counters.put,
        &counters.get,
        &counters.head,
        &counters.list,
        &counters.delete,
    ];
    let missing = shared.map_or(0, |shared| shared.losses.missing_paths());
    // A node that may not write the bucket needs a connected member to get its pushes there.
    let cut_off = cluster.filter(|cluster| {
        !cluster.context.is_keeper() && cluster.context.network.peers().is_empty()
    });
    Some(BucketView {
        name: shared.map_or(name, |shared| shared.name.clone()),
        writes: cluster.is_some_and(|cluster| cluster.context.is_keeper()),
        reachable: shared.is_none_or(|shared| shared.is_reachable()),
        // Outside a cluster no request is made that would reveal a missing access key, so its files are checked.
        last_error: health
            .last_error
            .or_else(|| bucket_key_fault(&services.local.config)),
        failing_since: health.failing_since.map(seconds),
        objects: shared.map_or(0, |shared| shared.index.len_estimate()),
        damaged: shared.map_or(0, |shared| shared.damaged_count() as u64),
        waiting: cluster.map_or(0, |cluster| cluster.context.view.count_not_durable(None))
            + missing,
        waiting_for_member: cut_off.map_or(0, |cluster| {
            cluster
                .context
                .view
                .count_not_durable(Some(cluster.context.me))
        }),
        lacks_objects: shared.is_some_and(|shared| shared.losses.has_loss()),
        missing,
        missing_paths: shared
            .map(|shared| shared.losses.example_paths())
            .unwrap_or_default(),
        is_other: shared.is_some_and(|shared| {
            shared.losses.has_loss() && shared.losses.is_same_bucket() != Some(true)
        }),
        written: progress.written,
        uploaded: progress.packed,
        written_per_hour: progress.written_per_hour,
        trouble: progress.error,
        uncollected: services.jobs.history.uncollected_reason(),
        requests: BucketRequestCounts {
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
