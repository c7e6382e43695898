//! The admin routes with which the web page and the CLI inspect a node: search, details (`report`) and whereabouts
//! (`diagnosis`) of a path, when paths expire (`lifetimes`), recent pushes and traffic, a dry run of the next garbage
//! collection, and the progress of a long operation. [`crate::api::inspect`] has their types.

use std::sync::Arc;

use attic_store::{StorePath, StorePathHash};
use axum::extract::{Path, Query, Request};
use axum::http::request::Parts;
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use serde::Deserialize;

use crate::api::GcReply;
use crate::api::InviteRequest;
use crate::api::advice::{PageAdvice, install_command};
use crate::api::diagnosis::PathDiagnosis;
use crate::api::failure::Failure;
use crate::api::inspect::{
    HourlyTraffic, LifetimesByPath, NodeSummary, OperationProgress, PathReport, ReadableCache,
    RecentPush, SearchResults,
};
use crate::api::pushers::SameNamePath;
use crate::auth::Caller;
use crate::fetch::resolve::ClientLocation;
use crate::http::client::{client_location, is_exposed};
use crate::http::request::{ApiResult, AppState};
use crate::http::state::HttpServer;
use crate::service::caches::{browse, lifetime};
use crate::service::state::probes::ProbeFreshness;
use crate::service::status::about;
use crate::service::status::diagnosis::{diagnose, find_unreplicated, is_outsider};
use crate::service::status::public_url::check_public_url;
use crate::sys::clock::unix_now;
use crate::sys::task::blocking;

pub(super) fn routes() -> Router<Arc<HttpServer>> {
    Router::new()
        .route("/about", get(about))
        .route("/advice", get(async || Json(PageAdvice::new())))
        .route("/advice/install", post(install_advice))
        .route("/caches/{name}/sample", post(sample))
        .route("/caches/{name}/search", get(search))
        .route("/caches/{name}/paths/{hash}", get(report))
        .route("/caches/{name}/lifetimes", get(lifetimes))
        .route("/caches/{name}/diagnosis/{hash}", get(diagnosis))
        .route("/caches/{name}/namesakes/{path}", get(namesakes))
        .route("/pushes", get(pushes))
        .route("/traffic", get(traffic))
        .route("/gc/next", get(next_collection))
        .route("/progress", get(progress))
}

async fn install_advice(server: AppState, request: Request) -> ApiResult<String> {
    let invitation: InviteRequest = server.read_json(request).await?;
    Ok(Json(install_command("TICKET", &invitation)))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct InsightQuery {
    /// Whether a diagnosis skips the search for paths of the closure that only this machine has.
    brief: bool,
    /// Whether `about` probes the clocks and the bucket now, rather than reuse a recent result, and the public URL.
    clock: bool,
    /// Whether `about` writes its commands for the node's machine. The command line adapts them to its own shell.
    shell: bool,
    /// The text of a search: a store path, its hash, or words in its name. The page begins behind the hash `after`.
    q: String,
    after: Option<String>,
}

async fn about(
    server: AppState,
    caller: Extension<Caller>,
    query: Query<InsightQuery>,
    head: Parts,
) -> ApiResult<NodeSummary> {
    let freshness = if query.clock {
        ProbeFreshness::Current
    } else {
        ProbeFreshness::Recent
    };
    let mut about = about::describe_node(&server.services, &caller, freshness).await?;
    for ReadableCache { view, .. } in &mut about.caches {
        view.needs_token = view.public && !server.is_open(view.name.as_str(), &head.headers);
    }
    let is_local = matches!(client_location(&head), ClientLocation::Local);
    let is_operator = about.admin || (is_local && !is_exposed(&head.headers));
    if query.clock && is_operator {
        let problem = check_public_url(&server.services).await;
        about.problems.extend(problem);
        about.problems.sort_by_key(|problem| problem.severity);
    }
    if query.shell && is_operator {
        about::add_shell(&mut about, &server.local);
    }
    about
        .caches
        .retain(|cache| cache.view.is_open() || cache.rights.pull);
    Ok(Json(about))
}

/// Creates a tiny random path, which the caller substitutes to test that its Nix uses this cache.
async fn sample(server: AppState, name: Path<String>) -> ApiResult<StorePath> {
    let cache = server.cache(&name)?;
    Ok(Json(server.services.resolver.samples.create(&cache)))
}

async fn search(
    server: AppState,
    caller: Extension<Caller>,
    name: Path<String>,
    query: Query<InsightQuery>,
) -> ApiResult<SearchResults> {
    let cache = server.cache(&name)?;
    let after = query.after.as_deref().filter(|text| !text.is_empty());
    let after = after.map(str::parse).transpose();
    let after = after.map_err(Failure::bad_request)?;
    let matches =
        blocking(move || browse::search(&server.services, &caller, &cache, &query.q, after));
    Ok(Json(matches.await?))
}

async fn report(
    server: AppState,
    caller: Extension<Caller>,
    Path((name, hash)): Path<(String, StorePathHash)>,
) -> ApiResult<PathReport> {
    let cache = server.cache(&name)?;
    blocking(move || browse::describe_path(&server.services, &caller, &cache, hash).map(Json)).await
}

async fn lifetimes(
    server: AppState,
    caller: Extension<Caller>,
    name: Path<String>,
) -> ApiResult<LifetimesByPath> {
    let cache = server.cache(&name)?;
    blocking(move || lifetime::all_lifetimes(&server.services, &caller, &cache).map(Json)).await
}

async fn diagnosis(
    server: AppState,
    caller: Extension<Caller>,
    Path((name, hash)): Path<(String, StorePathHash)>,
    query: Query<InsightQuery>,
    head: Parts,
) -> ApiResult<PathDiagnosis> {
    let cache = server.cache(&name)?;
    let services = &server.services;
    let mut found = diagnose(
        services,
        &caller,
        cache.clone(),
        hash,
        client_location(&head),
    )
    .await?;
    if !query.brief {
        found.only_here = find_unreplicated(services, &caller, cache, hash, &found).await;
    }
    Ok(Json(found))
}

/// Lists the paths with the same name but another hash. A caller from outside the team is not told who pushed them.
async fn namesakes(
    server: AppState,
    caller: Extension<Caller>,
    Path((name, path)): Path<(String, StorePath)>,
) -> ApiResult<Vec<SameNamePath>> {
    let cache = server.cache(&name)?;
    let hides_pushers = is_outsider(&caller, &cache);
    let mut found =
        blocking(move || browse::find_same_name(&server.services, &cache, &path)).await?;
    if hides_pushers {
        for other in &mut found {
            other.pushed_by = None;
        }
    }
    Ok(Json(found))
}

async fn pushes(server: AppState, caller: Extension<Caller>) -> Json<Vec<RecentPush>> {
    Json(blocking(move || browse::recent_pushes(&server.services, &caller)).await)
}

async fn traffic(server: AppState) -> Json<Vec<HourlyTraffic>> {
    let local = &server.local;
    Json(local.traffic.last_day(&local.metrics, unix_now()))
}

async fn next_collection(server: AppState) -> ApiResult<GcReply> {
    server.services.gc_preview.get().await.map(Json)
}

async fn progress(server: AppState) -> Json<OperationProgress> {
    Json(server.services.progress.now())
}
