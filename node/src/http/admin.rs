//! The admin API: caches, paths, pins, garbage collection, verification. See [`crate::api`] for its types. Except for
//! pushes, every route needs the admin token or a token with a [right](has_right) on the cache concerned. This is
//! checked before routing. A guest may use a few routes too.
//!
//! A NAR that was just fetched may still be in a temporary file, so handlers call `store_downloads` to see it stored.

use std::sync::Arc;

use attic_store::{CacheName, SecretKey, StorePathHash};
use axum::extract::{Path, Query, Request};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::routing::{get, post, put};
use axum::{Extension, Json, Router};
use hyper::{HeaderMap, Method, StatusCode};
use serde::Deserialize;

use crate::api::ErrorKind;
use crate::api::caveats::WithCaveats;
use crate::api::failure::Failure;
use crate::api::pushers::{KnownNode, MemberPushes};
use crate::api::rights::Rights;
use crate::api::{
    CacheCreateRequest, CachePatch, CacheView, GcReply, GcStatus, KeyImport, KeyRotate, NodeStatus,
    ONLY_ADMIN, PATHS_PAGE_MAX, PageProjection, PathPage, PathsByPusherReply, PathsByPusherRequest,
    PinView, REMOVE_MAX, RemotePathMode, RemoveReply, RemoveRequest, UsageReply, VerifyReply,
    VerifyRequest,
};
use crate::auth::Caller;
use crate::caches::CacheError;
use crate::http::attic_nar::record_attic_nars;
use crate::http::ingest::has_body;
use crate::http::request::{
    ApiResult, AppState, CreatedResult, GuestMarker, authenticate, caveats_only, parse_name,
};
use crate::http::state::HttpServer;
use crate::http::{bucket, builds, cluster, insight, members, mesh, push, sharing, tokens};
use crate::service::caches::listing::PathLister;
use crate::service::caches::manage::{
    change_caveats, create_cache, destroy_cache, patch_cache, replace_key, tenant_mark_refusal,
};
use crate::service::caches::pinning::{self, pin_caveats};
use crate::service::caches::{maintenance, manage, pushed_by, pushers, remove};
use crate::service::state::probes::ProbeFreshness;
use crate::service::status::{overview, usage};
use crate::sys::task::blocking;

/// The routes, below the prefix of the API.
pub(crate) fn routes(server: &Arc<HttpServer>) -> Router<Arc<HttpServer>> {
    Router::new()
        .route("/status", get(status))
        .route("/caches", get(list).post(create))
        .route("/caches/{name}", get(show).patch(patch).delete(destroy))
        .route("/caches/{name}/key/import", post(import_key))
        .route("/caches/{name}/key/rotate", post(rotate_key))
        .route("/caches/{name}/key/retire", post(retire_key))
        .route("/caches/{name}/paths", get(paths))
        .route("/caches/{name}/remove", post(remove))
        .route("/caches/{name}/pushed-by", post(pushed_by))
        .route("/caches/{name}/pushed-by/{node}", get(pushed_by_member))
        .route("/caches/{name}/pushers", get(known_nodes))
        .route("/caches/{name}/attic-nars", post(record_attic_nars))
        .route("/caches/{name}/pins", get(pins))
        .route("/caches/{name}/pins/{pin}", put(pin).delete(unpin))
        .route("/caches/{name}/pins/{pin}/rollback", post(roll_back))
        .route("/usage", get(usage))
        .route("/gc", get(gc_status).post(gc))
        .route("/verify", post(verify))
        .merge(tokens::routes())
        .merge(cluster::routes())
        .merge(members::routes())
        .merge(bucket::routes())
        .merge(insight::routes())
        .merge(sharing::routes())
        .merge(builds::routes())
        .fallback(async || Failure::new(ErrorKind::NotFound, "no such route"))
        .method_not_allowed_fallback(no_such_method)
        .layer(from_fn_with_state(Arc::clone(server), authorize))
        // Pushes, members and token exchange do their own authentication.
        .merge(mesh::routes())
        .merge(push::routes(server))
        .merge(tokens::unauthenticated_routes())
}

async fn authorize(
    server: AppState,
    mut request: Request,
    next: Next,
) -> Result<Response, Failure> {
    let caller = authenticate(&server, request.headers());
    let method = request.method();
    let path = request.uri().path();
    let headers = request.headers();
    let is_guest = request.extensions().get::<GuestMarker>().is_some();
    if !(is_guest && is_open_to_guests(&server, method, path, headers)) {
        check_caller(&server, &caller, method, path, headers)?;
    }
    request.extensions_mut().insert(caller);
    Ok(next.run(request).await)
}

/// Whether a guest may send this request. The handlers omit what is private.
fn is_open_to_guests(
    server: &HttpServer,
    method: &Method,
    path: &str,
    headers: &HeaderMap,
) -> bool {
    if method != Method::GET {
        // With these routes, a guest keeps its builds from being shared, or reserves them for its own push.
        return matches!(
            path,
            "/nix-store/private" | "/nix-store/private-keys" | "/queue/reservations"
        );
    }
    let below = path.strip_prefix("/caches/");
    match below.and_then(|below| below.split_once('/')) {
        Some((name, route)) => {
            server.is_open(name, headers)
                && (matches!(route, "paths" | "lifetimes") || is_diagnostic_route(route))
        }
        None => matches!(path, "/status" | "/nix-store"),
    }
}

/// Whether this is a route below `/caches/{name}/` that `attic-node doctor` uses to explain one path.
fn is_diagnostic_route(route: &str) -> bool {
    matches!(
        route.split_once('/'),
        Some(("diagnosis" | "namesakes" | "paths", _))
    )
}

fn check_caller(
    server: &HttpServer,
    caller: &Caller,
    method: &Method,
    path: &str,
    headers: &HeaderMap,
) -> Result<(), Failure> {
    let services = &server.services;
    let has_token =
        || matches!(caller, Caller::Token(token) if services.revocation_reason(token).is_none());
    let is_allowed = match path {
        // These routes show each caller only what it may see.
        "/about" | "/advice" | "/pushes" => Some(true),
        // The handlers of these routes check the token's rights themselves.
        "/caches" | "/tokens/pull-only" => Some(has_token()),
        _ => has_right(server, caller, method, path, headers),
    };
    // All else is for the admin. A valid token is told so if no right could allow the request (`None`).
    match is_allowed {
        Some(true) => Ok(()),
        None if has_token() => Err(Failure::new(ErrorKind::Forbidden, ONLY_ADMIN)),
        Some(false) | None => services.require_admin_token(caller),
    }
}

/// Whether a caller's rights on the cache allow this request; `None` if no right would.
fn has_right(
    server: &HttpServer,
    caller: &Caller,
    method: &Method,
    path: &str,
    headers: &HeaderMap,
) -> Option<bool> {
    let below = path.strip_prefix("/caches/")?;
    let (name, route) = below.split_once('/').unwrap_or((below, ""));
    let rights = server.services.rights(caller, name);
    Some(match (method.as_str(), route) {
        // Anyone who may read a cache may see its settings, and request a sample path to test substitution.
        ("GET", "") | ("POST", "sample") => server.may_serve(name, headers),
        ("GET", "paths" | "lifetimes" | "search") => rights.pull,
        ("GET", _) if is_diagnostic_route(route) => rights.pull,
        ("POST", "remove") => rights.delete,
        ("GET", "pins") => rights.pin,
        ("PUT" | "DELETE" | "POST", _) if route.starts_with("pins/") => rights.pin,
        ("PATCH", "") => rights.configure || rights.configure_retention,
        ("DELETE", "") => rights.destroy,
        (_, _) => return None,
    })
}

/// Refuses settings that the caller's token may not change. Only the admin may change quota and sharing.
fn check_settings(rights: &Rights, caller: &Caller, patch: &CachePatch) -> Result<(), Failure> {
    if *caller == Caller::Admin {
        return Ok(());
    }
    if patch.quota.is_some() || patch.shared.is_some() {
        return Err(Failure::new(ErrorKind::Forbidden, ONLY_ADMIN));
    }
    let retention_part = CachePatch {
        retention_period: patch.retention_period,
        keep_references: patch.keep_references,
        ..CachePatch::default()
    };
    let is_refused = (retention_part != CachePatch::default() && !rights.configure_retention)
        || (*patch != retention_part && !rights.configure);
    if is_refused {
        let message = "the token does not allow changing this setting";
        return Err(Failure::new(ErrorKind::Forbidden, message));
    }
    Ok(())
}

async fn no_such_method() -> Failure {
    Failure::new(ErrorKind::MethodNotAllowed, "no such method on this route")
}

#[derive(Deserialize)]
struct StatusQuery {
    /// Whether earlier probes of the bucket and the clocks will do, as for a display that polls.
    #[serde(default)]
    recent: bool,
}

async fn status(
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

async fn list(server: AppState, caller: Extension<Caller>) -> Json<Vec<CacheView>> {
    let caches = server.local.caches.snapshot();
    let mut views = Vec::new();
    for cache in caches.values() {
        let rights = server.services.rights(&caller, cache.name.as_str());
        if rights.has_any() {
            views.push(server.local.caches.view_with_ended_keys(cache));
        }
    }
    Json(views)
}

async fn create(
    server: AppState,
    caller: Extension<Caller>,
    request: Request,
) -> CreatedResult<WithCaveats<CacheView>> {
    let new: CacheCreateRequest = server.read_json(request).await?;
    let name = new.name;
    let settings = new.settings;
    if !server.services.rights(&caller, name.as_str()).create {
        server.services.require_admin_token(&caller)?;
    }
    // The right to create covers the initial settings.
    check_settings(&Rights::ALL, &caller, &settings)?;
    let secret = new.key.as_ref().map(parse_secret).transpose()?;
    let services = Arc::clone(&server.services);
    let view = blocking(move || create_cache(&services, &caller, &name, settings, secret)).await?;
    let reply = changed(&server, view, "they do not have the cache").await;
    Ok((StatusCode::CREATED, reply))
}

/// The response to a change that concerns all members if the cache is shared.
async fn changed(
    server: &HttpServer,
    reply: CacheView,
    effect: &str,
) -> Json<WithCaveats<CacheView>> {
    let caveats = change_caveats(&server.services, reply.shared, effect).await;
    Json(WithCaveats { reply, caveats })
}

async fn show(server: AppState, name: Path<String>, headers: HeaderMap) -> ApiResult<CacheView> {
    let cache = server.cache(&name)?;
    Ok(Json(CacheView {
        needs_token: server.is_guarded(&cache, &headers),
        ..cache.view()
    }))
}

async fn patch(
    server: AppState,
    name: Path<String>,
    caller: Extension<Caller>,
    request: Request,
) -> ApiResult<WithCaveats<CacheView>> {
    let patch: CachePatch = server.read_json(request).await?;
    check_settings(&server.services.rights(&caller, &name), &caller, &patch)?;
    // A token that is limited to some names may not change whether a cache is a tenant's.
    if patch.tenant.is_some() && !caller.may_create_any_name() {
        return Err(tenant_mark_refusal());
    }
    let name = parse_name(&name)?;
    let is_for_all = patch.is_for_all_members() || patch.shared.is_some();
    let services = Arc::clone(&server.services);
    let patched = blocking(move || patch_cache(&services, &name, &patch));
    let reply = patched.await?.view();
    let effect = "the change does not apply for them";
    let caveats = change_caveats(&server.services, reply.shared && is_for_all, effect).await;
    Ok(Json(WithCaveats { reply, caveats }))
}

async fn destroy(server: AppState, name: Path<String>) -> ApiResult<WithCaveats<CacheView>> {
    let name = parse_name(&name)?;
    let services = Arc::clone(&server.services);
    let cache = blocking(move || destroy_cache(&services, &name)).await?;
    Ok(changed(&server, cache.view(), "they serve the cache").await)
}

async fn import_key(
    server: AppState,
    name: Path<String>,
    request: Request,
) -> ApiResult<WithCaveats<CacheView>> {
    let key: KeyImport = server.read_json(request).await?;
    let name = parse_name(&name)?;
    let secret = Some(parse_secret(&key)?);
    switch_key(&server, name, secret, key.keep_old_seconds).await
}

async fn rotate_key(
    server: AppState,
    name: Path<String>,
    request: Request,
) -> ApiResult<WithCaveats<CacheView>> {
    let rotate: KeyRotate = if has_body(request.headers()) {
        server.read_json(request).await?
    } else {
        KeyRotate::default()
    };
    let keep_old = rotate.keep_old_seconds.unwrap_or(KEEP_OLD_KEY_SECONDS);
    switch_key(&server, parse_name(&name)?, None, Some(keep_old)).await
}

/// Replaces a cache's signing key, with a generated one if `secret` is `None`. If this node writes the S3 bucket, it
/// waits until the change is saved there, so that rebuilding the cluster from the bucket cannot undo it.
async fn switch_key(
    server: &HttpServer,
    name: CacheName,
    secret: Option<SecretKey>,
    keep_old_seconds: Option<u64>,
) -> ApiResult<WithCaveats<CacheView>> {
    let services = Arc::clone(&server.services);
    let cache = blocking(move || replace_key(&services, &name, secret, keep_old_seconds)).await?;
    manage::wait_for_key_journal(&server.services).await;
    Ok(changed(
        server,
        cache.view(),
        "they sign with the old key, and do not know the new one",
    )
    .await)
}

async fn retire_key(
    server: AppState,
    name: Path<String>,
    request: Request,
) -> ApiResult<WithCaveats<CacheView>> {
    let key = server.read_json(request).await?;
    let name = parse_name(&name)?;
    let cache = manage::retire_key(&server.services, &name, key).await?;
    Ok(changed(&server, cache.view(), "they trust the key").await)
}

#[derive(Deserialize)]
struct PageQuery {
    after: Option<StorePathHash>,
    limit: Option<usize>,
    /// Whether the paths that only other members store are counted or listed.
    elsewhere: Option<RemotePathMode>,
    only: Option<PageProjection>,
    /// Hashes with commas between them. These paths are listed instead of a page, with `closure` also their closures.
    of: Option<String>,
    #[serde(default)]
    closure: bool,
}

async fn paths(
    server: AppState,
    name: Path<String>,
    page: Query<PageQuery>,
) -> ApiResult<PathPage> {
    let cache = server.cache(&name)?;
    let mut named = Vec::new();
    if let Some(list) = &page.of {
        for text in list.split(',') {
            named.push(
                text.parse::<StorePathHash>()
                    .map_err(Failure::bad_request)?,
            );
        }
    }
    server.services.store_downloads().await;
    let limit = page.limit.unwrap_or(usize::MAX).clamp(1, PATHS_PAGE_MAX);
    let page = blocking(move || {
        let listing = PathLister::new(&server.services, &cache);
        if named.is_empty() {
            listing.page(page.after, limit, page.elsewhere, page.only)
        } else {
            listing.named(named, page.closure)
        }
    });
    Ok(Json(page.await?))
}

async fn remove(
    server: AppState,
    name: Path<String>,
    caller: Extension<Caller>,
    request: Request,
) -> ApiResult<WithCaveats<RemoveReply>> {
    let request: RemoveRequest = server.read_json_within(request, REMOVE_LEN_MAX).await?;
    if request.paths.len() > REMOVE_MAX {
        let message = format!("more than {REMOVE_MAX} paths");
        return Err(Failure::new(ErrorKind::TooLarge, message));
    }
    let cache = server.cache(&name)?;
    let reply = remove::remove(&server.services, caller.0, cache, request).await?;
    let caveats = reply.caveats();
    Ok(Json(WithCaveats { reply, caveats }))
}

async fn pushed_by(
    server: AppState,
    name: Path<String>,
    request: Request,
) -> ApiResult<PathsByPusherReply> {
    let PathsByPusherRequest { subject } = server.read_json(request).await?;
    let cache = server.cache(&name)?;
    let reply = pushed_by::find_pushed_paths(&server.services, cache, subject);
    Ok(Json(reply.await?))
}

#[derive(Deserialize)]
struct SinceQuery {
    #[serde(default)]
    since: u64,
}

async fn pushed_by_member(
    server: AppState,
    Path((name, node)): Path<(String, String)>,
    query: Query<SinceQuery>,
) -> ApiResult<MemberPushes> {
    let cache = server.cache(&name)?;
    let node = node.parse().map_err(Failure::bad_request)?;
    let found = pushers::member_pushes(&server.services, cache, node, query.since);
    Ok(Json(found.await?))
}

async fn known_nodes(server: AppState, name: Path<String>) -> ApiResult<Vec<KnownNode>> {
    let cache = server.cache(&name)?;
    let known = blocking(move || pushers::known_nodes(&server.services, &cache));
    Ok(Json(known.await?))
}

async fn pins(
    server: AppState,
    Extension(caller): Extension<Caller>,
    name: Path<String>,
) -> ApiResult<Vec<PinView>> {
    let cache = server.cache(&name)?;
    let pins = blocking(move || pinning::list_pins(&server.services, &caller, &cache));
    Ok(Json(pins.await?))
}

async fn pin(
    server: AppState,
    Path((name, pin)): Path<(String, String)>,
    request: Request,
) -> ApiResult<WithCaveats<PinView>> {
    let put = server.read_json(request).await?;
    server.services.store_downloads().await;
    let cache = server.cache(&name)?;
    let reply = pinning::pin(&server.services, Arc::clone(&cache), pin, put).await?;
    let caveats = pin_caveats(&server.services, &cache).await;
    Ok(Json(WithCaveats { reply, caveats }))
}

async fn roll_back(
    server: AppState,
    Extension(caller): Extension<Caller>,
    Path((name, pin)): Path<(String, String)>,
) -> ApiResult<WithCaveats<PinView>> {
    let cache = server.cache(&name)?;
    let reply = pinning::roll_back(&server.services, &caller, Arc::clone(&cache), pin).await?;
    let caveats = pin_caveats(&server.services, &cache).await;
    Ok(Json(WithCaveats { reply, caveats }))
}

async fn unpin(
    server: AppState,
    Path((name, pin)): Path<(String, String)>,
) -> Result<Response, Failure> {
    let cache = server.cache(&name)?;
    pinning::unpin(&server.services, Arc::clone(&cache), pin).await?;
    Ok(caveats_only(pin_caveats(&server.services, &cache).await))
}

#[derive(Deserialize)]
struct UsageQuery {
    #[serde(default)]
    /// Whether the reply also tells why paths are kept, which takes a scan of them.
    reasons: bool,
}

async fn usage(server: AppState, query: Query<UsageQuery>) -> ApiResult<UsageReply> {
    server.services.store_downloads().await;
    let usage = blocking(move || usage::node_usage(&server.services, query.reasons));
    Ok(Json(usage.await?))
}

async fn gc(server: AppState, request: Request) -> ApiResult<GcReply> {
    let reply = maintenance::gc(&server.services, server.read_json(request).await?);
    Ok(Json(reply.await?))
}

async fn gc_status(server: AppState) -> Json<GcStatus> {
    let mut status = server.services.jobs.history.status();
    status.progress = server.local.store.collect_progress();
    Json(status)
}

async fn verify(server: AppState, request: Request) -> ApiResult<VerifyReply> {
    let VerifyRequest { repair } = server.read_json(request).await?;
    Ok(Json(maintenance::verify(&server.services, repair).await?))
}

fn parse_secret(key: &KeyImport) -> Result<SecretKey, Failure> {
    Ok(key.secret_key.trim().parse().map_err(CacheError::Key)?)
}

const REMOVE_LEN_MAX: u64 = 4 << 20;
/// Nix remembers a narinfo with its signatures for 30 days (`narinfo-cache-positive-ttl`).
const KEEP_OLD_KEY_SECONDS: u64 = 30 * 24 * 60 * 60;
