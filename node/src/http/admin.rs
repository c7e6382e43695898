//! The admin API: caches, paths, pins, collection, verification. See [`crate::api`].
//!
//! Except for pushes, every route needs the admin token or a token with a [right](may_ask) on the
//! cache concerned. This is checked before routing.

use std::sync::Arc;

use attic_store::record::PathRow;
use attic_store::{SecretKey, Store, StoreError, StorePathHash};
use axum::extract::{Path, Query, Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post, put};
use axum::{Extension, Json, Router};
use hyper::{Method, StatusCode};
use serde::Deserialize;

use crate::api::failure::{Failure, Kind};
use crate::api::report::gc_progress;
use crate::api::rights::Rights;
use crate::api::{
    CacheCreate, CachePatch, CacheView, GcReply, GcRequest, GcStatus, KeyImport, KeyRotate,
    PATHS_PAGE_MAX, PathPage, PathView, PinPut, PinView, PushedByReply, PushedByRequest,
    REMOVE_MAX, RemoveReply, RemoveRequest, Status, UsageReply, VerifyReply, VerifyRequest,
};
use crate::auth::Caller;
use crate::caches::CacheError;
use crate::http::ingest::has_body;
use crate::http::request::{JSON_LEN_MAX, caller, json_body, parse_name};
use crate::http::state::Server;
use crate::http::{bucket, cluster, insight, promised, push, sharing, tokens};
use crate::service::caches::{
    create_cache, destroy_cache, find_cache, patch_cache, replace_key, shared_to_write,
};
use crate::service::errors::try_blocking;
use crate::service::pinning::{self, pin_view};
use crate::service::remove::remove_paths;
use crate::service::{maintenance, overview, pushed_by};

/// The routes, below the prefix of the API.
pub(crate) fn routes(server: &Arc<Server>) -> Router<Arc<Server>> {
    Router::new()
        .route("/status", get(status))
        .route("/caches", get(list).post(create))
        .route("/caches/{name}", get(show).patch(patch).delete(destroy))
        .route("/caches/{name}/key/import", post(import_key))
        .route("/caches/{name}/key/rotate", post(rotate_key))
        .route("/caches/{name}/paths", get(paths))
        .route("/caches/{name}/remove", post(remove))
        .route("/caches/{name}/pushed-by", post(paths_pushed_by))
        .route("/caches/{name}/attic-nars", post(promised::note_attic_nars))
        .route("/caches/{name}/pins", get(pins))
        .route("/caches/{name}/pins/{pin}", put(pin).delete(unpin))
        .route("/usage", get(usage))
        .route("/gc", get(gc_status).post(gc))
        .route("/verify", post(verify))
        .merge(tokens::routes())
        .merge(cluster::routes())
        .merge(bucket::routes())
        .merge(insight::routes())
        .merge(sharing::routes())
        .fallback(no_such_route)
        .method_not_allowed_fallback(no_such_method)
        .layer(from_fn_with_state(Arc::clone(server), admit))
        // Pushes and token exchange do their own authentication.
        .merge(push::routes(server))
        .merge(tokens::open_routes())
}

async fn admit(State(server): State<Arc<Server>>, mut request: Request, next: Next) -> Response {
    let caller = caller(&server, request.headers());
    if !may_ask(&server, &caller, request.method(), request.uri().path())
        && let Err(failure) = server.services.admitted(&caller)
    {
        return failure.into_response();
    }
    request.extensions_mut().insert(caller);
    next.run(request).await
}

/// Whether a non-admin caller's rights on the cache allow this request.
fn may_ask(server: &Server, caller: &Caller, method: &Method, path: &str) -> bool {
    // These show each caller only what it may see.
    if matches!(path, "/about" | "/pushes") {
        return true;
    }
    if path == "/caches" {
        // The cache's name is in the body, so the handler checks the right.
        return method == Method::POST && matches!(caller, Caller::Holder(_));
    }
    let Some(below) = path.strip_prefix("/caches/") else {
        return false;
    };
    let (name, what) = below.split_once('/').unwrap_or((below, ""));
    let rights = server.services.rights(caller, name);
    match (method.as_str(), what) {
        // Anyone who may read a cache may see its settings.
        ("GET", "") | ("POST", "sample") => rights.pull || is_public(server, name),
        ("GET", "paths" | "search") => rights.pull,
        ("GET", _) if what.starts_with("paths/") => rights.pull,
        ("POST", "remove") => rights.delete,
        ("PATCH", "") => rights.configure || rights.configure_retention,
        ("DELETE", "") => rights.destroy,
        (_, _) => false,
    }
}

fn is_public(server: &Server, name: &str) -> bool {
    let cache = server.local.caches.find(name);
    cache.is_some_and(|cache| cache.settings.public)
}

/// Refuses settings that a token holder may not change. Quota and sharing are admin-only.
///
/// **Errors**: 403.
fn check_settings(rights: &Rights, caller: &Caller, patch: &CachePatch) -> Result<(), Failure> {
    if *caller == Caller::Admin {
        return Ok(());
    }
    let retention = CachePatch {
        retention_period: patch.retention_period,
        keep_references: patch.keep_references,
        ..CachePatch::default()
    };
    let is_refused = patch.quota.is_some()
        || patch.shared.is_some()
        || (retention != CachePatch::default() && !rights.configure_retention)
        || (*patch != retention && !rights.configure);
    match is_refused {
        true => Err(Failure::new(
            Kind::Forbidden,
            "the token does not allow changing this setting",
        )),
        false => Ok(()),
    }
}

async fn no_such_route() -> Failure {
    Failure::new(Kind::NotFound, "no such route")
}

async fn no_such_method() -> Failure {
    Failure::new(Kind::MethodNotAllowed, "no such method on this route")
}

async fn status(State(server): State<Arc<Server>>) -> Json<Status> {
    Json(overview::node(Arc::clone(&server.services)).await)
}

async fn list(State(server): State<Arc<Server>>) -> Json<Vec<CacheView>> {
    Json(
        server
            .local
            .caches
            .snapshot()
            .values()
            .map(|cache| cache.view())
            .collect(),
    )
}

async fn create(
    State(server): State<Arc<Server>>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<(StatusCode, Json<CacheView>), Failure> {
    let CacheCreate {
        name,
        settings,
        key,
    } = json_body(&server, request, JSON_LEN_MAX).await?;
    if !server.services.rights(&caller, name.as_str()).create {
        server.services.admitted(&caller)?;
    }
    // The right to create covers the initial settings.
    check_settings(&Rights::ALL, &caller, &settings)?;
    let secret = key.map(|key| parse_secret(&key)).transpose()?;
    let view = try_blocking(move || create_cache(&server.services, &name, &settings, secret));
    Ok((StatusCode::CREATED, Json(view.await?)))
}

async fn show(
    State(server): State<Arc<Server>>,
    Path(name): Path<String>,
) -> Result<Json<CacheView>, Failure> {
    Ok(Json(
        find_cache(&server.services, &parse_name(&name)?)?.view(),
    ))
}

async fn patch(
    State(server): State<Arc<Server>>,
    Path(name): Path<String>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Json<CacheView>, Failure> {
    let patch: CachePatch = json_body(&server, request, JSON_LEN_MAX).await?;
    check_settings(&server.services.rights(&caller, &name), &caller, &patch)?;
    let name = parse_name(&name)?;
    let cache = try_blocking(move || patch_cache(&server.services, &name, &patch));
    Ok(Json(cache.await?.view()))
}

async fn destroy(
    State(server): State<Arc<Server>>,
    Path(name): Path<String>,
) -> Result<Json<CacheView>, Failure> {
    let name = parse_name(&name)?;
    let cache = try_blocking(move || destroy_cache(&server.services, &name));
    Ok(Json(cache.await?.view()))
}

async fn import_key(
    State(server): State<Arc<Server>>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Json<CacheView>, Failure> {
    let key: KeyImport = json_body(&server, request, JSON_LEN_MAX).await?;
    let (name, secret) = (parse_name(&name)?, parse_secret(&key)?);
    let cache = try_blocking(move || {
        replace_key(&server.services, &name, Some(secret), key.keep_old_seconds)
    });
    Ok(Json(cache.await?.view()))
}

async fn rotate_key(
    State(server): State<Arc<Server>>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Json<CacheView>, Failure> {
    let rotate: KeyRotate = match has_body(request.headers()) {
        true => json_body(&server, request, JSON_LEN_MAX).await?,
        // The body is optional.
        false => KeyRotate::default(),
    };
    let name = parse_name(&name)?;
    let cache =
        try_blocking(move || replace_key(&server.services, &name, None, rotate.keep_old_seconds));
    Ok(Json(cache.await?.view()))
}

#[derive(Deserialize)]
struct PageQuery {
    after: Option<StorePathHash>,
    limit: Option<usize>,
}

async fn paths(
    State(server): State<Arc<Server>>,
    Path(name): Path<String>,
    Query(page): Query<PageQuery>,
) -> Result<Json<PathPage>, Failure> {
    let cache = find_cache(&server.services, &parse_name(&name)?)?;
    let limit = page
        .limit
        .unwrap_or(PATHS_PAGE_MAX)
        .clamp(1, PATHS_PAGE_MAX);
    let page = try_blocking(move || {
        let rows = server.local.store.paths(&cache.name, page.after, limit)?;
        let next = (rows.len() == limit).then(|| rows.last().map(|row| *row.info.path.hash()));
        let view = |row| path_view(&server.local.store, row);
        let paths = rows
            .into_iter()
            .map(view)
            .collect::<Result<_, StoreError>>()?;
        Ok(PathPage {
            paths,
            next: next.flatten(),
        })
    });
    Ok(Json(page.await?))
}

fn path_view(store: &Store, row: PathRow) -> Result<PathView, StoreError> {
    let file_size = store.nar(&row.info.nar_hash)?.map(|nar| nar.file_size);
    Ok(PathView {
        info: row.info,
        published_at: row.published_at,
        file_size,
    })
}

async fn remove(
    State(server): State<Arc<Server>>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Json<RemoveReply>, Failure> {
    let request: RemoveRequest = json_body(&server, request, REMOVE_LEN_MAX).await?;
    if request.paths.len() > REMOVE_MAX {
        let message = format!("more than {REMOVE_MAX} paths");
        return Err(Failure::new(Kind::TooLarge, message));
    }
    let cache = find_cache(&server.services, &parse_name(&name)?)?;
    shared_to_write(&server.services, &cache)?;
    Ok(Json(
        try_blocking(move || Ok(remove_paths(&server.services, &cache, &request)?)).await?,
    ))
}

async fn paths_pushed_by(
    State(server): State<Arc<Server>>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Json<PushedByReply>, Failure> {
    let PushedByRequest { subject } = json_body(&server, request, JSON_LEN_MAX).await?;
    let cache = find_cache(&server.services, &parse_name(&name)?)?;
    let reply = pushed_by::find(Arc::clone(&server.services), cache, subject);
    Ok(Json(reply.await?))
}

async fn pins(
    State(server): State<Arc<Server>>,
    Path(name): Path<String>,
) -> Result<Json<Vec<PinView>>, Failure> {
    let cache = find_cache(&server.services, &parse_name(&name)?)?;
    let pins = try_blocking(move || Ok(server.local.store.pins(&cache.name)?)).await?;
    Ok(Json(pins.into_iter().map(pin_view).collect()))
}

async fn pin(
    State(server): State<Arc<Server>>,
    Path((name, pin)): Path<(String, String)>,
    request: Request,
) -> Result<Json<PinView>, Failure> {
    let PinPut { path, keep } = json_body(&server, request, JSON_LEN_MAX).await?;
    let cache = find_cache(&server.services, &parse_name(&name)?)?;
    let reply = pinning::pin(Arc::clone(&server.services), cache, pin, path, keep);
    Ok(Json(reply.await?))
}

async fn unpin(
    State(server): State<Arc<Server>>,
    Path((name, pin)): Path<(String, String)>,
) -> Result<StatusCode, Failure> {
    let cache = find_cache(&server.services, &parse_name(&name)?)?;
    pinning::unpin(Arc::clone(&server.services), cache, pin).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn usage(State(server): State<Arc<Server>>) -> Result<Json<UsageReply>, Failure> {
    Ok(Json(overview::usage(Arc::clone(&server.services)).await?))
}

async fn gc(State(server): State<Arc<Server>>, request: Request) -> Result<Json<GcReply>, Failure> {
    let request: GcRequest = json_body(&server, request, JSON_LEN_MAX).await?;
    let reply = maintenance::gc(Arc::clone(&server.services), request);
    Ok(Json(reply.await?))
}

async fn gc_status(State(server): State<Arc<Server>>) -> Json<GcStatus> {
    let mut status = server.services.upkeep.collections.status();
    status.progress = gc_progress(server.local.store.collect_progress());
    Json(status)
}

async fn verify(
    State(server): State<Arc<Server>>,
    request: Request,
) -> Result<Json<VerifyReply>, Failure> {
    let VerifyRequest { repair } = json_body(&server, request, JSON_LEN_MAX).await?;
    let reply = maintenance::verify(Arc::clone(&server.services), repair);
    Ok(Json(reply.await?))
}

fn parse_secret(key: &KeyImport) -> Result<SecretKey, Failure> {
    key.secret_key
        .trim()
        .parse()
        .map_err(|error| Failure::from(CacheError::Key(error)))
}

const REMOVE_LEN_MAX: u64 = 4 << 20;
