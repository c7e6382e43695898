//! Copies the values that other parts of the node track into the metrics, just before a scrape.

use std::sync::Arc;

use prometheus_client::metrics::counter::Counter;

use crate::service::Services;
use crate::service::prerequisites::unmet_prerequisites;
use crate::service::status::health_reports::count_members_with_problems;
use crate::service::status::key_trust::untrusted_keys;
use crate::service::status::overview::status_with_stalls;
use crate::service::status::probes::ProbeFreshness;
use crate::service::status::stalls::StalledWork;

pub(crate) async fn update_metrics(services: &Arc<Services>) {
    let metrics = &services.local.metrics;
    let stalls = StalledWork::find(services).await;
    stalls.update_metrics(metrics);
    let status = status_with_stalls(services, stalls, ProbeFreshness::Recent).await;
    let mut severities = services.blocking(|services| untrusted_keys(services)).await;
    severities.extend(status.problems.iter().map(|problem| problem.severity));
    for (severity, gauge) in &metrics.problems {
        gauge.set(severities.iter().filter(|found| *found == severity).count() as u64);
    }
    let usage = status.store;
    let gauges = &metrics.store;
    gauges.bytes.set(usage.disk_bytes);
    gauges.packs.set(usage.packs);
    gauges.chunks.set(usage.chunks);
    gauges.damaged_nars.set(usage.damaged_nars);
    gauges.full.set(u64::from(usage.full));
    gauges.free_bytes.set(usage.free_bytes.unwrap_or(0));
    let gauges = &metrics.nix_store;
    let sharing = status.nix_store;
    gauges.paths.set(sharing.offer.paths);
    gauges.damaged_paths.set(sharing.offer.damaged.len() as u64);
    gauges.filter_bytes.set(sharing.filter_bytes);
    let gauges = &metrics.builds;
    let builds = status.builds.under_way;
    let running = builds.iter().filter(|build| build.member.is_none()).count();
    let awaited = builds.iter().filter(|build| build.is_awaited).count();
    gauges.running.set(running as u64);
    gauges.awaited.set(awaited as u64);
    // The store keeps these totals, because it also evicts while it writes near the size cap.
    let gc = &metrics.gc;
    raise_to(&gc.evicted_paths, services.local.store.evicted_paths());
    raise_to(&gc.freed_bytes, services.local.store.freed_bytes());
    if let Some(bucket) = status.bucket {
        let metrics = &services.local.metrics.bucket;
        let requests = bucket.requests;
        let all = requests.put + requests.get + requests.head + requests.list + requests.delete;
        raise_to(&metrics.requests, all);
        raise_to(&metrics.throttled, requests.throttled);
        raise_to(&metrics.sent_bytes, requests.sent_bytes);
        raise_to(&metrics.received_bytes, requests.received_bytes);
        metrics.waiting_paths.set(bucket.waiting);
        metrics.unreachable.set(u64::from(!bucket.reachable));
        metrics.damaged_packs.set(bucket.damaged);
    }
    metrics.push.sessions.set(status.push_sessions);
    let unmet = services
        .blocking(|services| unmet_prerequisites(&services.local.config))
        .await;
    for (key, gauge) in &metrics.unmet_prerequisites {
        gauge.set(unmet.iter().filter(|unmet| unmet.key == *key).count() as u64);
    }
    let cluster = services.cluster.get();
    let members = status.cluster.as_ref().map_or(0, |cluster| cluster.members);
    // In a large cluster, only the members that should stay connected count as away. In a small one, all others do.
    let away = cluster
        .as_ref()
        .and_then(|cluster| cluster.context.persistent_peers_offline())
        .or_else(|| {
            status
                .cluster
                .map(|cluster| cluster.members.saturating_sub(cluster.connected + 1))
        });
    metrics.health.members_away.set(away.unwrap_or(0));
    let with_problems = count_members_with_problems(services).await;
    metrics.health.members_with_problems.set(with_problems);
    let values = cluster.map(|cluster| cluster.metrics(members, &services.resolver.downloads));
    metrics.cluster.set(&values.unwrap_or_default());
    let upstreams = &services.resolver.upstreams;
    upstreams.update_metrics(&services.local.caches);
}

fn raise_to(counter: &Counter, total: u64) {
    counter.inc_by(total.saturating_sub(counter.get()));
}
