//! The routes that show the state of the node, and those that collect and verify its store.

use axum::extract::{Query, Request};
use axum::http::request::Parts;
use axum::{Extension, Json};
use serde::Deserialize;

use crate::api::advice::{PageAdvice, install_command};
use crate::api::inspect::{
    HourlyTraffic, NodeSummary, OperationProgress, ReadableCache, RecentPush,
};
use crate::api::{
    GcReply, GcStatus, InviteRequest, NodeStatus, UsageReply, VerifyReply, VerifyRequest,
};
use crate::auth::Caller;
use crate::fetch::resolve::ClientLocation;
use crate::http::client::{client_location, is_exposed};
use crate::http::request::{ApiResult, AppState};
use crate::service::caches::{browse, maintenance};
use crate::service::status::probes::ProbeFreshness;
use crate::service::status::public_url::check_public_url;
use crate::service::status::{about, overview, usage};
use crate::sys::clock::unix_now;
use crate::sys::task::blocking;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct AboutQuery {
    /// Whether to probe the clocks, the bucket and the public URL now, rather than reuse recent results.
    clock: bool,
    /// Whether to write commands for the node's machine. The command line adapts them to its own shell.
    shell: bool,
}

pub(super) async fn about(
    server: AppState,
    caller: Extension<Caller>,
    query: Query<AboutQuery>,
    head: Parts,
) -> ApiResult<NodeSummary> {
    let headers = &head.headers;
    let is_local = matches!(client_location(&head), ClientLocation::Local);
    let is_operator = *caller == Caller::Admin || (is_local && !is_exposed(headers));
    let found_now = if query.clock && is_operator {
        check_public_url(&server.services).await
    } else {
        None
    };
    let freshness = match (query.clock, query.shell) {
        _ if server.is_visitor(&caller, headers) => None,
        (true, _) => Some(ProbeFreshness::Current),
        (false, true) if *caller == Caller::Admin => Some(ProbeFreshness::Watched),
        (false, _) => Some(ProbeFreshness::Recent),
    };
    let mut about = about::describe_node(&server.services, &caller, freshness).await?;
    about.problems.extend(found_now);
    about.problems.sort_by_key(|problem| problem.severity);
    for ReadableCache { view, .. } in &mut about.caches {
        view.needs_token = view.public && !server.is_open(view.name.as_str(), headers);
    }
    if query.shell && is_operator {
        about::add_shell(&mut about, &server.local);
    }
    about
        .caches
        .retain(|cache| cache.view.is_open() || cache.rights.pull);
    Ok(Json(about))
}

pub(super) async fn advice() -> Json<PageAdvice> {
    Json(PageAdvice::new())
}

pub(super) async fn install_advice(server: AppState, request: Request) -> ApiResult<String> {
    let invitation: InviteRequest = server.read_json(request).await?;
    Ok(Json(install_command(&invitation)))
}

pub(super) async fn recent_pushes(
    server: AppState,
    caller: Extension<Caller>,
) -> Json<Vec<RecentPush>> {
    Json(blocking(move || browse::recent_pushes(&server.services, &caller)).await)
}

#[derive(Deserialize)]
pub(super) struct StatusQuery {
    /// Whether earlier probes of the bucket and the clocks will do, as for a display that polls.
    #[serde(default)]
    recent: bool,
}

pub(super) async fn status(
    server: AppState,
    caller: Extension<Caller>,
    query: Query<StatusQuery>,
) -> Json<NodeStatus> {
    if *caller != Caller::Admin {
        let status = overview::node_status(&server.services, ProbeFreshness::Recent).await;
        return Json(overview::redact_for_guest(status));
    }
    let freshness = if query.recent {
        ProbeFreshness::Recent
    } else {
        ProbeFreshness::Current
    };
    Json(overview::node_status(&server.services, freshness).await)
}

#[derive(Deserialize)]
pub(super) struct UsageQuery {
    #[serde(default)]
    /// Whether the reply also tells why paths are kept, which takes a scan of them.
    reasons: bool,
}

pub(super) async fn brief_usage(
    server: AppState,
    query: Query<UsageQuery>,
) -> ApiResult<UsageReply> {
    server.services.store_downloads().await;
    let usage = blocking(move || usage::node_usage(&server.services, query.reasons));
    Ok(Json(usage.await?))
}

pub(super) async fn traffic(server: AppState) -> Json<Vec<HourlyTraffic>> {
    let local = &server.local;
    Json(local.traffic.last_day(&local.metrics, unix_now()))
}

pub(super) async fn gc_status(server: AppState) -> Json<GcStatus> {
    let mut status = server.services.jobs.history.status();
    status.progress = server.local.store.collect_progress();
    Json(status)
}

pub(super) async fn next_collection(server: AppState) -> ApiResult<GcReply> {
    server.services.status.gc_preview.get().await.map(Json)
}

pub(super) async fn gc(server: AppState, request: Request) -> ApiResult<GcReply> {
    let reply = maintenance::gc(&server.services, server.read_json(request).await?);
    Ok(Json(reply.await?))
}

pub(super) async fn verify(server: AppState, request: Request) -> ApiResult<VerifyReply> {
    let VerifyRequest { repair } = server.read_json(request).await?;
    Ok(Json(maintenance::verify(&server.services, repair).await?))
}

pub(super) async fn operation_progress(server: AppState) -> Json<OperationProgress> {
    Json(server.services.membership.progress.now())
}
