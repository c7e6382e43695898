//! `/healthz`, `/readyz` and `/metrics` for monitoring, and an about page at `/`. They need no
//! token and reveal neither cache names nor contents.

use std::sync::Arc;

use axum::Router;
use axum::response::IntoResponse;
use axum::routing::get;
use hyper::StatusCode;
use hyper::header::{ACCEPT, CONTENT_TYPE, HeaderMap};
use prometheus_client::metrics::counter::Counter;

use crate::http::request::AppState;
use crate::http::state::HttpServer;
use crate::service::prerequisites::unmet_prerequisites;
use crate::service::state::probes::ProbeFreshness;
use crate::service::status::health_reports::count_members_with_problems;
use crate::service::status::key_trust::untrusted_keys;
use crate::service::status::overview::status_with_stalls;
use crate::service::status::stalls::StalledWork;

pub(crate) fn routes() -> Router<Arc<HttpServer>> {
    Router::new()
        .route("/", get(ABOUT))
        .route("/healthz", get("ok\n"))
        .route("/readyz", get(ready))
        .route("/metrics", get(metrics))
}

/// A node with a full disk is still ready: it can serve local and remote paths.
async fn ready(server: AppState) -> (StatusCode, &'static str) {
    if !server.services.is_ready() {
        (StatusCode::SERVICE_UNAVAILABLE, "not ready\n")
    } else if server.local.is_full() {
        (StatusCode::OK, READY_BUT_FULL)
    } else {
        (StatusCode::OK, "ready\n")
    }
}

/// Copies the values that other parts of the node track into the metrics, and renders them in the accepted format.
async fn metrics(server: AppState, headers: HeaderMap) -> impl IntoResponse {
    let services = &server.services;
    let metrics = &server.local.metrics;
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
    raise_to(&gc.evicted_paths, server.local.store.evicted_paths());
    raise_to(&gc.freed_bytes, server.local.store.freed_bytes());
    if let Some(bucket) = status.bucket {
        let metrics = &server.local.metrics.bucket;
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
    let sessions = i64::try_from(services.sessions.len()).unwrap_or(i64::MAX);
    metrics.push.sessions.set(sessions);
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
    metrics.members_away.set(away.unwrap_or(0));
    let with_problems = count_members_with_problems(services).await;
    metrics.members_with_problems.set(with_problems);
    let values = cluster.map(|cluster| cluster.metrics(members, &services.resolver.downloads));
    metrics.cluster.set(&values.unwrap_or_default());
    let upstreams = &services.resolver.upstreams;
    upstreams.update_metrics(&server.local.caches);
    let accepted = headers.get(ACCEPT).and_then(|value| value.to_str().ok());
    if accepted.is_some_and(|types| types.contains("application/openmetrics-text")) {
        ([(CONTENT_TYPE, OPEN_METRICS)], metrics.open_metrics())
    } else {
        ([(CONTENT_TYPE, CONTENT_TYPE_TEXT)], metrics.text())
    }
}

const READY_BUT_FULL: &str = "\
ready
no room for anything new: pushes are refused, and NARs of other nodes are passed on without being stored
";
const ABOUT: &str = "\
This is attic-node, a binary cache for Nix.

Have the Nix of this machine substitute from one of its caches:  attic-node use CACHE
Push a path to one, with all that it refers to:                  attic-node push CACHE PATH
";
fn raise_to(counter: &Counter, total: u64) {
    counter.inc_by(total.saturating_sub(counter.get()));
}

const CONTENT_TYPE_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

#[cfg(test)]
mod tests {
    use attic_store::{Store, StoreOptions};
    use axum::extract::State;

    use super::*;
    use crate::auth::token_store::TokenStore;
    use crate::auth::{AdminToken, Authenticator};
    use crate::caches::CacheRegistry;
    use crate::config::data_dir::DataDir;
    use crate::config::{Config, ConfigSources};
    use crate::service::Services;

    #[tokio::test]
    async fn readyz_fails_while_starting_and_while_stopping() {
        let tmp = tempfile::tempdir().unwrap();
        let data = DataDir::new(tmp.path());
        data.create().unwrap();
        let flag = ("data-dir", tmp.path().display().to_string());
        let services = Arc::new(Services::new(
            Config::load(&ConfigSources::from_flags(vec![flag])).unwrap(),
            attic_p2p::identity::Identity::from_seed([1; 32]),
            Store::open(&data.store(), StoreOptions::default()).unwrap(),
            CacheRegistry::load(data.clone()).unwrap(),
            Authenticator {
                admin: AdminToken::load_or_create(&data.admin_token()).unwrap(),
                keys: Arc::default(),
            },
            TokenStore::open(data.tokens()).unwrap(),
        ));
        let status = async || ready(State(HttpServer::new(&services))).await.0;
        services.addresses.set(vec!["somewhere".into()]).unwrap();
        assert_eq!(status().await, StatusCode::SERVICE_UNAVAILABLE);
        services.set_running(true);
        assert_eq!(status().await, StatusCode::OK);
        services.set_running(false);
        assert_eq!(status().await, StatusCode::SERVICE_UNAVAILABLE);
    }
}
