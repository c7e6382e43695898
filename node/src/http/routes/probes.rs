//! `/healthz`, `/readyz` and `/metrics` for monitoring, and an about page at `/`. They reveal neither cache names nor
//! contents.

use axum::Extension;
use axum::response::IntoResponse;
use hyper::StatusCode;
use hyper::header::{ACCEPT, CONTENT_TYPE, HeaderMap};

use crate::auth::Caller;
use crate::http::request::AppState;
use crate::service::status::metrics::update_metrics;

pub(super) async fn greeting() -> &'static str {
    ABOUT
}

pub(super) async fn options() {}

pub(super) async fn healthz() -> &'static str {
    "ok\n"
}

/// A node with a full disk is still ready: it can serve local and remote paths.
pub(super) async fn readyz(
    server: AppState,
    caller: Extension<Caller>,
    headers: HeaderMap,
) -> (StatusCode, &'static str) {
    if !server.services.is_ready() {
        (StatusCode::SERVICE_UNAVAILABLE, "not ready\n")
    } else if server.local.is_full() && !server.is_visitor(&caller, &headers) {
        (StatusCode::OK, READY_BUT_FULL)
    } else {
        (StatusCode::OK, "ready\n")
    }
}

pub(super) async fn metrics(server: AppState, headers: HeaderMap) -> impl IntoResponse {
    update_metrics(&server.services).await;
    let metrics = &server.local.metrics;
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

const CONTENT_TYPE_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use attic_store::{Store, StoreOptions};
    use axum::extract::State;

    use super::*;
    use crate::auth::token_store::TokenStore;
    use crate::auth::{AdminToken, Authenticator};
    use crate::caches::CacheRegistry;
    use crate::config::data_dir::DataDir;
    use crate::config::{Config, ConfigSources};
    use crate::http::state::HttpServer;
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
        let status = async || {
            let server = State(HttpServer::new(&services));
            readyz(server, Extension(Caller::Anonymous), HeaderMap::new())
                .await
                .0
        };
        services.addresses.set(vec!["somewhere".into()]).unwrap();
        assert_eq!(status().await, StatusCode::SERVICE_UNAVAILABLE);
        services.set_running(true);
        assert_eq!(status().await, StatusCode::OK);
        services.set_running(false);
        assert_eq!(status().await, StatusCode::SERVICE_UNAVAILABLE);
    }
}
