//! The admin API: caches, paths, pins, collection, verification. See [`crate::api`].
//!
//! Except for pushes, every route needs the admin token or a token with a [right](may_ask) on the
//! cache concerned. This is checked before routing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::ids::CacheId;
use attic_p2p::record::DelReason;
use attic_store::record::{PathRow, Pin};
use attic_store::references::References;
use attic_store::{
    CacheName, CollectOptions, NarHash, PublicKey, SecretKey, Store, StoreError, StorePath,
    StorePathHash, VerifyOptions, VerifyReport,
};
use axum::extract::{Path, Query, Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post, put};
use axum::{Extension, Json, Router};
use hyper::{Method, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::api::bucket::CollectRequest;
use crate::api::{
    CacheCreate, CachePatch, CacheUsage, CacheView, GcReply, GcRequest, GcStatus, KeyImport,
    KeyRotate, PATHS_PAGE_MAX, PathPage, PathView, PinPut, PinView, PinnedPath, PushedByReply,
    PushedByRequest, REMOVE_MAX, RemoveReply, RemoveRequest, Status, UsageReply, VerifyReply,
    VerifyRequest,
};
use crate::app::App;
use crate::auth::Caller;
use crate::auth::rights::Rights;
use crate::caches::{Cache, CacheError};
use crate::collect;
use crate::http::bucket::{self, collect_bucket, does_collect_bucket, foresee_bucket};
use crate::http::error::{Failure, Kind};
use crate::http::ingest::{Limits, check_announced, has_body, read_small};
use crate::http::mend::fetch_all;
use crate::http::{caller, cluster, promised, push, tokens};
use crate::mesh::Mesh;
use crate::mesh::announce::each_row;
use crate::mesh::pins::Unkept;
use crate::metrics::rss_bytes;
use crate::report::{gc_progress, verify_reply};
use crate::sys::clock::unix_now;
use crate::sys::task::blocking;

/// The routes, below the prefix of the API.
pub(crate) fn routes(app: &Arc<App>) -> Router<Arc<App>> {
    Router::new()
        .route("/status", get(status))
        .route("/caches", get(list).post(create))
        .route("/caches/{name}", get(show).patch(patch).delete(destroy))
        .route("/caches/{name}/key/import", post(import_key))
        .route("/caches/{name}/key/rotate", post(rotate_key))
        .route("/caches/{name}/paths", get(paths))
        .route("/caches/{name}/remove", post(remove))
        .route("/caches/{name}/pushed-by", post(pushed_by))
        .route("/caches/{name}/attic-nars", post(promised::note_attic_nars))
        .route("/caches/{name}/pins", get(pins))
        .route("/caches/{name}/pins/{pin}", put(pin).delete(unpin))
        .route("/usage", get(usage))
        .route("/gc", get(gc_status).post(gc))
        .route("/verify", post(verify))
        .merge(tokens::routes())
        .merge(cluster::routes())
        .merge(bucket::routes())
        .fallback(no_such_route)
        .method_not_allowed_fallback(no_such_method)
        .layer(from_fn_with_state(Arc::clone(app), admit))
        // Pushes and token exchange do their own authentication.
        .merge(push::routes(app))
        .merge(tokens::open_routes())
}

async fn admit(State(app): State<Arc<App>>, mut request: Request, next: Next) -> Response {
    let caller = caller(&app, request.headers());
    if !may_ask(&app, &caller, request.method(), request.uri().path())
        && let Err(failure) = app.admitted(&caller)
    {
        return failure.into_response();
    }
    request.extensions_mut().insert(caller);
    next.run(request).await
}

/// Whether a non-admin caller's rights on the cache allow this request.
fn may_ask(app: &App, caller: &Caller, method: &Method, path: &str) -> bool {
    if path == "/caches" {
        // The cache's name is in the body, so the handler checks the right.
        return method == Method::POST && matches!(caller, Caller::Holder(_));
    }
    let Some(below) = path.strip_prefix("/caches/") else {
        return false;
    };
    let (name, what) = below.split_once('/').unwrap_or((below, ""));
    let rights = app.rights(caller, name);
    match (method.as_str(), what) {
        // Anyone who may read a cache may see its settings.
        ("GET", "") => rights.pull || is_public(app, name),
        ("GET", "paths") => rights.pull,
        ("POST", "remove") => rights.delete,
        ("PATCH", "") => rights.configure || rights.configure_retention,
        ("DELETE", "") => rights.destroy,
        (_, _) => false,
    }
}

fn is_public(app: &App, name: &str) -> bool {
    let cache = app.caches.find(name);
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

async fn status(State(app): State<Arc<App>>) -> Json<Status> {
    let metrics = &app.metrics;
    let asked = Arc::clone(&app);
    let cluster = blocking(move || cluster::brief(&asked)).await;
    Json(Status {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        peer_id: app.identity().peer_id().to_string(),
        data_dir: app.config.data_dir.display().to_string(),
        addresses: app.addresses.get().cloned().unwrap_or_default(),
        started_at: app.started_at,
        ready: app.is_ready(),
        rss_bytes: rss_bytes(),
        connections: u64::try_from(metrics.connections.get()).unwrap_or(0),
        push_sessions: app.sessions.len() as u64,
        narinfo_hits: metrics.narinfo_hits_total(),
        narinfo_misses: metrics.narinfo_misses.get(),
        nar_bytes_sent: metrics.nar_sent.get(),
        store: app.usage(),
        cluster,
        bucket: bucket::current(&app).await,
        upstreams: app.upstreams.status(&app.caches),
    })
}

async fn list(State(app): State<Arc<App>>) -> Json<Vec<CacheView>> {
    Json(
        app.caches
            .snapshot()
            .values()
            .map(|cache| cache.view())
            .collect(),
    )
}

async fn create(
    State(app): State<Arc<App>>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<(StatusCode, Json<CacheView>), Failure> {
    let CacheCreate {
        name,
        settings,
        key,
    } = json_body(&app, request, JSON_LEN_MAX).await?;
    if !app.rights(&caller, name.as_str()).create {
        app.admitted(&caller)?;
    }
    // The right to create covers the initial settings.
    check_settings(&Rights::ALL, &caller, &settings)?;
    let secret = key.map(|key| parse_secret(&key)).transpose()?;
    let view = try_blocking(move || create_cache(&app, &name, &settings, secret));
    Ok((StatusCode::CREATED, Json(view.await?)))
}

/// Creates a cache, and shares it if wanted and allowed. Blocks on the disk.
pub(crate) fn create_cache(
    app: &App,
    name: &CacheName,
    settings: &CachePatch,
    secret: Option<SecretKey>,
) -> Result<CacheView, Failure> {
    let mut unshared_because = None;
    let mesh = match (settings.shared, app.mesh.get()) {
        (Some(false), _) | (None, None) => None,
        (Some(true), _) => Some(mesh_to_share(app, name)?),
        (None, Some(mesh)) if mesh.announcer.may_found(name) => Some(mesh),
        (None, Some(_)) => {
            unshared_because = Some(no_right_to(name));
            None
        }
    };
    let cache = app.caches.create(name, settings, secret)?;
    let cache = match mesh {
        Some(mesh) => share(app, &mesh, &cache)?,
        None => cache,
    };
    Ok(CacheView {
        unshared_because,
        ..cache.view()
    })
}

fn no_right_to(name: &CacheName) -> String {
    format!("this node may not write a cache called {name} in its cluster")
}

async fn show(
    State(app): State<Arc<App>>,
    Path(name): Path<String>,
) -> Result<Json<CacheView>, Failure> {
    Ok(Json(find_cache(&app, &parse_name(&name)?)?.view()))
}

async fn patch(
    State(app): State<Arc<App>>,
    Path(name): Path<String>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Json<CacheView>, Failure> {
    let patch: CachePatch = json_body(&app, request, JSON_LEN_MAX).await?;
    check_settings(&app.rights(&caller, &name), &caller, &patch)?;
    let name = parse_name(&name)?;
    let cache = try_blocking(move || patch_cache(&app, &name, &patch));
    Ok(Json(cache.await?.view()))
}

/// Changes a cache's settings, cluster-wide if it is shared. Blocks on the disk.
pub(crate) fn patch_cache(
    app: &App,
    name: &CacheName,
    patch: &CachePatch,
) -> Result<Arc<Cache>, Failure> {
    let current = find_cache(app, name)?;
    let others = CachePatch {
        quota: None,
        ..patch.clone()
    };
    // The quota is per node, not a cluster setting.
    let mesh = match others == CachePatch::default() {
        true => None,
        false => own_or_alone(app, &current)?,
    };
    check_shared(&current, patch)?;
    let to_share = match (patch.shared, current.settings.shared_as) {
        (Some(true), None) => Some(mesh_to_share(app, name)?),
        (_, _) => None,
    };
    let cache = app.caches.patch(name, patch, &app.store)?;
    if let Some(mesh) = mesh {
        mesh.announcer.reconfigure(app, &cache, false)?;
    }
    // Narinfos depend on the store directory.
    app.narinfos.clear();
    match to_share {
        Some(mesh) => share(app, &mesh, &cache),
        None => Ok(cache),
    }
}

/// The mesh, if this node may share a cache of this name.
///
/// **Errors**: 404 in no cluster; 403 for a name that this node may not write.
fn mesh_to_share(app: &App, name: &CacheName) -> Result<Arc<Mesh>, Failure> {
    let absent = || Failure::new(Kind::NoCluster, "this node is in no cluster");
    let mesh = app.mesh.get().ok_or_else(absent)?;
    match mesh.announcer.may_found(name) {
        true => Ok(mesh),
        false => Err(Failure::new(Kind::Forbidden, no_right_to(name))),
    }
}

/// Shares a local cache and returns its updated state.
fn share(app: &App, mesh: &Mesh, cache: &Cache) -> Result<Arc<Cache>, Failure> {
    mesh.announcer.share(app, cache)?;
    find_cache(app, &cache.name)
}

/// Refuses to unshare a shared cache or change its visibility.
fn check_shared(cache: &Cache, patch: &CachePatch) -> Result<(), Failure> {
    if cache.settings.shared_as.is_none() {
        return Ok(());
    }
    let message = match (cache.settings.public, patch.public, patch.shared) {
        (_, _, Some(false)) => "the cluster has this cache: destroy it, or leave the cluster",
        (true, Some(false), _) => {
            "the contents of this cache were published to the whole cluster: create a private \
             cache and push to that"
        }
        (false, Some(true), _) => {
            "a shared private cache stays private: create a public cache and push to that"
        }
        (_, _, _) => return Ok(()),
    };
    Err(Failure::new(Kind::Conflict, message))
}

async fn destroy(
    State(app): State<Arc<App>>,
    Path(name): Path<String>,
) -> Result<Json<CacheView>, Failure> {
    let name = parse_name(&name)?;
    let cache = try_blocking(move || destroy_cache(&app, &name));
    Ok(Json(cache.await?.view()))
}

/// Destroys a cache, cluster-wide if it is shared. Blocks on the disk.
pub(crate) fn destroy_cache(app: &App, name: &CacheName) -> Result<Arc<Cache>, Failure> {
    let cache = find_cache(app, name)?;
    match (cache.settings.shared_as, app.mesh.get()) {
        (Some(id), Some(mesh)) if !mesh.announcer.owns(&id).map_err(Failure::internal)? => {
            mesh.announcer.end_cache(id)?;
        }
        (Some(_), Some(mesh)) => mesh.announcer.reconfigure(app, &cache, true)?,
        (_, _) => {}
    }
    match app.caches.destroy(name, &app.store) {
        // The published deletion was already applied locally.
        Err(CacheError::Absent(_)) if cache.settings.shared_as.is_some() => {}
        destroyed => drop(destroyed?),
    }
    app.narinfos.clear();
    Ok(cache)
}

async fn import_key(
    State(app): State<Arc<App>>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Json<CacheView>, Failure> {
    let key: KeyImport = json_body(&app, request, JSON_LEN_MAX).await?;
    let (name, secret) = (parse_name(&name)?, parse_secret(&key)?);
    let cache = try_blocking(move || replace_key(&app, &name, Some(secret), key.keep_old_seconds));
    Ok(Json(cache.await?.view()))
}

async fn rotate_key(
    State(app): State<Arc<App>>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Json<CacheView>, Failure> {
    let rotate: KeyRotate = match has_body(request.headers()) {
        true => json_body(&app, request, JSON_LEN_MAX).await?,
        // The body is optional.
        false => KeyRotate::default(),
    };
    let name = parse_name(&name)?;
    let cache = try_blocking(move || replace_key(&app, &name, None, rotate.keep_old_seconds));
    Ok(Json(cache.await?.view()))
}

/// Switches to another signing key and re-signs every path. Blocks on the disk.
pub(crate) fn replace_key(
    app: &App,
    name: &CacheName,
    secret: Option<SecretKey>,
    keep_old_seconds: Option<u64>,
) -> Result<Arc<Cache>, Failure> {
    let old_until = keep_old_seconds.map(|seconds| unix_now().saturating_add(seconds));
    let current = find_cache(app, name)?;
    let mesh = own_or_alone(app, &current)?;
    let cache = app.caches.replace_key(name, secret, old_until)?;
    let signed = app.publisher.sign_all(&cache)?;
    if let Some(mesh) = mesh {
        mesh.announcer.reconfigure(app, &cache, false)?;
        mesh.announcer.announce_again(app, &cache)?;
    }
    tracing::info!(cache = %cache.name, key = cache.public_key().as_ref().map(PublicKey::name), signed, "key replaced");
    Ok(cache)
}

/// The mesh, if the cache is shared and owned by this node; `None` for a local cache.
///
/// **Errors**: 403 for a cache that another node owns.
fn own_or_alone(app: &App, cache: &Cache) -> Result<Option<Arc<Mesh>>, Failure> {
    let (Some(id), Some(mesh)) = (cache.settings.shared_as, app.mesh.get()) else {
        return Ok(None);
    };
    match mesh.announcer.owns(&id).map_err(Failure::internal)? {
        true => Ok(Some(mesh)),
        false => Err(mesh.announcer.why_not(id).into()),
    }
}

#[derive(Deserialize)]
struct PageQuery {
    after: Option<StorePathHash>,
    limit: Option<usize>,
}

async fn paths(
    State(app): State<Arc<App>>,
    Path(name): Path<String>,
    Query(page): Query<PageQuery>,
) -> Result<Json<PathPage>, Failure> {
    let cache = find_cache(&app, &parse_name(&name)?)?;
    let limit = page
        .limit
        .unwrap_or(PATHS_PAGE_MAX)
        .clamp(1, PATHS_PAGE_MAX);
    let page = try_blocking(move || {
        let rows = app.store.paths(&cache.name, page.after, limit)?;
        let next = (rows.len() == limit).then(|| rows.last().map(|row| *row.info.path.hash()));
        let view = |row| path_view(&app.store, row);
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
    State(app): State<Arc<App>>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Json<RemoveReply>, Failure> {
    let request: RemoveRequest = json_body(&app, request, REMOVE_LEN_MAX).await?;
    if request.paths.len() > REMOVE_MAX {
        let message = format!("more than {REMOVE_MAX} paths");
        return Err(Failure::new(Kind::TooLarge, message));
    }
    let cache = find_cache(&app, &parse_name(&name)?)?;
    shared_to_write(&app, &cache)?;
    Ok(Json(
        try_blocking(move || Ok(remove_paths(&app, &cache, &request)?)).await?,
    ))
}

async fn pushed_by(
    State(app): State<Arc<App>>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Json<PushedByReply>, Failure> {
    let PushedByRequest { subject } = json_body(&app, request, JSON_LEN_MAX).await?;
    let cache = find_cache(&app, &parse_name(&name)?)?;
    let shared = shared_to_write(&app, &cache)?;
    let (asked, by) = (Arc::clone(&app), subject.clone());
    let here = try_blocking(move || Ok(asked.pushed_by(&by, &cache.name)?)).await?;
    let mut told = vec![(app.identity().node_id(), Some(here))];
    if let Some((id, mesh)) = shared {
        told.extend(mesh.pushed_by(id, &subject).await);
    }
    let (mut paths, mut reply) = (BTreeSet::new(), PushedByReply::default());
    for (node, pushed) in told {
        match pushed {
            Some(pushed) => {
                paths.extend(pushed.paths);
                reply.cut.extend(pushed.is_cut.then_some(node));
            }
            None => reply.silent.push(node),
        }
    }
    reply.paths = paths.into_iter().collect();
    Ok(Json(reply))
}

/// The mesh, if the cache is shared; `None` for a local cache.
///
/// **Errors**: 403 if this node may not write the cache; 503 for a few seconds after joining, until
/// its log shows the permission.
fn shared_to_write(app: &App, cache: &Cache) -> Result<Option<(CacheId, Arc<Mesh>)>, Failure> {
    let Some((id, mesh)) = cache.settings.shared_as.zip(app.mesh.get()) else {
        return Ok(None);
    };
    if mesh.view.may_write(mesh.me, id) {
        return Ok(Some((id, mesh)));
    }
    let name = &cache.name;
    if mesh.announcer.is_heeded(id) && !mesh.view.is_revoked(mesh.me) {
        let message = format!(
            "this node joined its cluster just now and cannot change {name} yet: try again"
        );
        return Err(Failure::new(Kind::Busy, message));
    }
    let message = format!(
        "this node may not write {name} in its cluster: the ticket by which it joined does not allow that"
    );
    Err(Failure::new(Kind::Forbidden, message))
}

fn log_does_not_take_it() -> Failure {
    Failure::new(
        Kind::Busy,
        "this node's log is not accepting records: try again",
    )
}

fn remove_paths(
    app: &App,
    cache: &Cache,
    request: &RemoveRequest,
) -> Result<RemoveReply, StoreError> {
    let pinned = if request.force {
        BTreeMap::new()
    } else {
        pinned_paths(app, cache)?
    };
    let mut reply = RemoveReply::default();
    let mut doomed = Vec::new();
    let mut asked: BTreeSet<_> = request.paths.iter().copied().collect();
    if request.closure {
        asked.extend(references(app, cache)?.removable(&asked));
    }
    for hash in &asked {
        let row = app.store.path(&cache.name, hash)?;
        let path = row.map(|row| row.info.path);
        match path.or_else(|| elsewhere(app, cache, hash)) {
            None => reply.absent.push(*hash),
            Some(path) => match pinned.get(hash) {
                Some(pin) => {
                    let pin = pin.clone();
                    reply.pinned.push(PinnedPath { path, pin });
                }
                None => {
                    reply.removed.push(path);
                    doomed.push(*hash);
                }
            },
        }
    }
    if !request.dry_run {
        app.store.remove(&cache.name, &doomed)?;
        doomed
            .iter()
            .for_each(|hash| app.narinfos.forget(&(cache.id, *hash)));
        if let Some((id, mesh)) = cache.settings.shared_as.zip(app.mesh.get()) {
            mesh.finder.hide(id, &doomed);
            let reason = match request.quarantine {
                true => DelReason::Quarantine,
                false => DelReason::Removed,
            };
            mesh.announcer.removed(id, &doomed, reason);
        }
    }
    Ok(reply)
}

/// A cache's reference graph, across all nodes if it is shared.
fn references(app: &App, cache: &Cache) -> Result<References, StoreError> {
    let mut references = References::default();
    if let Some((id, mesh)) = cache.settings.shared_as.zip(app.mesh.get()) {
        mesh.view
            .each_path(id, |record| references.insert(&record.info));
    }
    each_row(app, cache, |row| {
        references.insert(&row.info);
        Ok(())
    })?;
    Ok(references)
}

/// A path of the cluster's cache that only other nodes hold.
fn elsewhere(app: &App, cache: &Cache, hash: &StorePathHash) -> Option<StorePath> {
    let (id, mesh) = cache.settings.shared_as.zip(app.mesh.get())?;
    let started = Instant::now();
    loop {
        if let Some(record) = mesh.view.path(id, hash) {
            return Some(record.info.path);
        }
        // Only paths in the directory can be removed. A path that a peer reported will be there
        // soon.
        mesh.finder.heard_of(id, hash)?;
        if started.elapsed() > GOSSIP_PATIENCE {
            return None;
        }
        std::thread::sleep(GOSSIP_PAUSE);
    }
}

/// How long a removal waits for a peer-reported path to reach the directory.
const GOSSIP_PATIENCE: Duration = Duration::from_secs(2);
const GOSSIP_PAUSE: Duration = Duration::from_millis(50);

/// Every path in a pin's closure, with the name of one pin that covers it.
fn pinned_paths(app: &App, cache: &Cache) -> Result<BTreeMap<StorePathHash, String>, StoreError> {
    let shared = cache.settings.shared_as.zip(app.mesh.get());
    let mut pinned = BTreeMap::new();
    for pin in app.store.pins(&cache.name)? {
        let mut todo = vec![*pin.path.hash()];
        while let Some(hash) = todo.pop() {
            if pinned.contains_key(&hash) {
                continue;
            }
            pinned.insert(hash, pin.name.clone());
            let row = app.store.path(&cache.name, &hash)?;
            let info = row.map(|row| row.info).or_else(|| {
                let (id, mesh) = shared.as_ref()?;
                mesh.view.path(*id, &hash).map(|record| record.info)
            });
            let references = info.iter().flat_map(|info| &info.references);
            todo.extend(references.map(|path| *path.hash()));
        }
    }
    Ok(pinned)
}

async fn pins(
    State(app): State<Arc<App>>,
    Path(name): Path<String>,
) -> Result<Json<Vec<PinView>>, Failure> {
    let cache = find_cache(&app, &parse_name(&name)?)?;
    let pins = try_blocking(move || Ok(app.store.pins(&cache.name)?)).await?;
    Ok(Json(pins.into_iter().map(pin_view).collect()))
}

fn pin_view(pin: Pin) -> PinView {
    PinView {
        name: pin.name,
        path: pin.path,
        keep: pin.keep,
        created_at: pin.created_at,
    }
}

async fn pin(
    State(app): State<Arc<App>>,
    Path((name, pin)): Path<(String, String)>,
    request: Request,
) -> Result<Json<PinView>, Failure> {
    let PinPut { path, keep } = json_body(&app, request, JSON_LEN_MAX).await?;
    let cache = find_cache(&app, &parse_name(&name)?)?;
    check_pin(&pin, keep)?;
    let pin = Pin {
        cache: cache.name.clone(),
        name: pin,
        path,
        keep,
        created_at: unix_now(),
    };
    let setting = Arc::clone(&app);
    let set = try_blocking(move || {
        let app = setting;
        let row = app.store.path(&cache.name, pin.path.hash())?;
        let path = row.map(|row| row.info.path);
        let path = path.or_else(|| elsewhere(&app, &cache, pin.path.hash()));
        if path.as_ref() != Some(&pin.path) {
            let message = format!("{} is not in cache {}", pin.path, cache.name);
            return Err(Failure::new(Kind::NotFound, message));
        }
        let Some((id, mesh)) = shared_to_write(&app, &cache)? else {
            app.store.pin(pin.clone())?;
            return Ok((pin, None));
        };
        let hearers = mesh.hearers_of_pin(&app, (id, &cache), pin.path.hash());
        let hearers = hearers.map_err(|error| match error {
            Unkept::OutOfReach(_) | Unkept::NoKeeper(_) => {
                Failure::new(Kind::Conflict, error.to_string())
            }
            Unkept::Store(error) => error.into(),
        })?;
        match mesh.announcer.pin(&app, (id, &cache), &pin)? {
            true => Ok((pin, Some((mesh, hearers)))),
            false => Err(log_does_not_take_it()),
        }
    });
    let (pin, told) = set.await?;
    if let Some((mesh, hearers)) = told
        && !mesh.is_heard_by(hearers).await
    {
        let message = "the pin is set, but nodes that have or keep the path do not know of it yet: set it again";
        return Err(Failure::new(Kind::Busy, message));
    }
    Ok(Json(pin_view(pin)))
}

fn check_pin(name: &str, keep: u32) -> Result<(), Failure> {
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || b"+-._".contains(&byte);
    let length = (1..=PIN_NAME_LEN_MAX).contains(&name.len());
    if !length || name.starts_with('.') || !name.bytes().all(fits) {
        let message = "a pin's name is 1 to 128 of 0-9A-Za-z+-._ and does not begin with a dot";
        return Err(Failure::bad_request(message));
    }
    match keep {
        1..=PIN_KEEP_MAX => Ok(()),
        _ => Err(Failure::bad_request(format!(
            "a pin keeps 1 to {PIN_KEEP_MAX} revisions"
        ))),
    }
}

async fn unpin(
    State(app): State<Arc<App>>,
    Path((name, pin)): Path<(String, String)>,
) -> Result<StatusCode, Failure> {
    let cache = find_cache(&app, &parse_name(&name)?)?;
    let removed = try_blocking(move || match shared_to_write(&app, &cache)? {
        Some((id, mesh)) => {
            let removed = mesh.announcer.unpin(&app, id, &pin)?;
            removed.ok_or_else(log_does_not_take_it)
        }
        None => Ok(app.store.unpin(&cache.name, &pin)?),
    });
    match removed.await? {
        0 => Err(Failure::new(Kind::NotFound, "no such pin")),
        _ => Ok(StatusCode::NO_CONTENT),
    }
}

async fn usage(State(app): State<Arc<App>>) -> Result<Json<UsageReply>, Failure> {
    let reply = try_blocking(move || {
        let snapshot = app.caches.snapshot();
        let caches = snapshot
            .values()
            .map(|cache| cache_usage(&app.store, cache));
        let caches = caches.collect::<Result<_, StoreError>>()?;
        Ok(UsageReply {
            store: app.usage(),
            caches,
        })
    });
    Ok(Json(reply.await?))
}

fn cache_usage(store: &Store, cache: &Cache) -> Result<CacheUsage, StoreError> {
    let mut usage = CacheUsage {
        name: cache.name.clone(),
        paths: 0,
        nar_bytes: 0,
        file_bytes: 0,
        quota: cache.settings.quota,
    };
    let mut after = None;
    loop {
        let rows = store.paths(&cache.name, after, PATHS_PAGE_MAX)?;
        let Some(last) = rows.last() else {
            return Ok(usage);
        };
        after = Some(*last.info.path.hash());
        for row in &rows {
            usage.paths += 1;
            usage.nar_bytes += row.info.nar_size;
            usage.file_bytes += store
                .nar(&row.info.nar_hash)?
                .map_or(0, |nar| nar.file_size);
        }
    }
}

async fn gc(State(app): State<Arc<App>>, request: Request) -> Result<Json<GcReply>, Failure> {
    let request: GcRequest = json_body(&app, request, JSON_LEN_MAX).await?;
    let GcRequest {
        dry_run,
        full,
        force,
    } = request;
    let options = CollectOptions { dry_run, full };
    let collected = collect::run(&app, options, false).await;
    let (mut reply, expired) = collected.map_err(Failure::from)?;
    if does_collect_bucket(&app) {
        let outcome = match dry_run {
            true => foresee_bucket(&app, force, expired).await,
            false => collect_bucket(&app, CollectRequest { dry_run, force }).await,
        };
        match outcome {
            Ok(bucket) => reply.bucket = Some(bucket),
            Err(failure) => reply.bucket_failed = Some(failure.to_string()),
        }
    } else {
        reply.bucket_is_keepers = app.mesh.get().is_some_and(|mesh| mesh.bucket.is_some());
    }
    Ok(Json(reply))
}

async fn gc_status(State(app): State<Arc<App>>) -> Json<GcStatus> {
    let mut status = app.collections.status();
    status.progress = gc_progress(app.store.collect_progress());
    Json(status)
}

async fn verify(
    State(app): State<Arc<App>>,
    request: Request,
) -> Result<Json<VerifyReply>, Failure> {
    let VerifyRequest { repair } = json_body(&app, request, JSON_LEN_MAX).await?;
    let start = Instant::now();
    let mut report = verify_store(&app, repair).await?;
    let damaged = report.damaged_nars.iter().map(|nar| nar.nar_hash);
    let damaged: Vec<NarHash> = damaged.filter(|_| repair).collect();
    let fetched = fetch_all(&app, damaged).await;
    if fetched > 0 {
        let healed = report.healed_nars + fetched;
        report = verify_store(&app, repair).await?;
        report.healed_nars += healed;
    }
    Ok(Json(verify_reply(&report, start.elapsed())))
}

async fn verify_store(app: &Arc<App>, repair: bool) -> Result<VerifyReport, Failure> {
    let app = Arc::clone(app);
    try_blocking(move || {
        let report = app.store.verify(&VerifyOptions { repair }, &mut |_| {})?;
        app.narinfos.clear();
        Ok(report)
    })
    .await
}

pub(crate) fn find_cache(app: &App, name: &CacheName) -> Result<Arc<Cache>, Failure> {
    let cache = app.caches.find(name.as_str());
    cache.ok_or_else(|| CacheError::Absent(name.clone()).into())
}

pub(crate) fn parse_name(name: &str) -> Result<CacheName, Failure> {
    name.parse()
        .map_err(|error| Failure::new(Kind::NoSuchCache, error))
}

fn parse_secret(key: &KeyImport) -> Result<SecretKey, Failure> {
    key.secret_key
        .trim()
        .parse()
        .map_err(|error| Failure::from(CacheError::Key(error)))
}

/// Runs `work`, which may wait for the disk, on a blocking thread. Dropping the future does not
/// stop it.
pub(crate) async fn try_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    blocking(work).await
}

/// The body of a request as JSON of at most `len_max` bytes. An empty body is an empty object.
pub(crate) async fn json_body<T: DeserializeOwned>(
    app: &App,
    request: Request,
    len_max: u64,
) -> Result<T, Failure> {
    let (head, body) = request.into_parts();
    check_announced(&head.headers, len_max)?;
    let limits = Limits {
        len_max,
        idle: app.config.http.body_idle_timeout,
    };
    let body = read_small(body, limits).await?;
    let text = if body.is_empty() {
        &b"{}"[..]
    } else {
        &body[..]
    };
    serde_json::from_slice(text).map_err(Failure::bad_request)
}

pub(crate) const JSON_LEN_MAX: u64 = 1 << 20;
const REMOVE_LEN_MAX: u64 = 4 << 20;
const PIN_NAME_LEN_MAX: usize = 128;
const PIN_KEEP_MAX: u32 = 1000;
