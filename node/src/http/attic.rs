//! The API used by attic's client: `/_api/v1/…`.
//!
//! The differences from attic are server-side: an uploaded NAR is stored like any other, signatures
//! by known keys are verified, and an inaccessible cache looks like a nonexistent one. A caller
//! with no rights on a name gets 401 before any lookup.

use std::collections::BTreeSet;
use std::io::Read;
use std::sync::Arc;

use attic_store::{
    Imported, NarHash, PathInfo, PublicKey, SecretKey, StoreDir, StorePath, StorePathHash,
};
use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post, put};
use axum::{Json, Router};
use bytes::{Buf, Bytes};
use hyper::header::{HOST, HeaderMap};
use serde::{Deserialize, Serialize};

use crate::api::failure::{Failure, Kind};
use crate::api::rights::Rights;
use crate::api::{CachePatch, CacheView, RetentionPeriod};
use crate::auth::Caller;
use crate::caches::Cache;
use crate::caches::publish::Arrival;
use crate::caches::publish_error::PublishError;
use crate::caches::settings::Settings as CacheSettings;
use crate::caches::signatures::{drop_namesakes, is_signed};
use crate::http::body::Body;
use crate::http::ingest::{Limits, announced_len, check_announced, ingest, read_front};
use crate::http::request::{caller, json_body, parse_name};
use crate::http::state::Server;
use crate::service::caches::{create_cache, destroy_cache, find_cache, patch_cache, replace_key};
use crate::service::errors::try_blocking;
use crate::service::signing::Publication;
use crate::sys::clock::unix_now;

/// The routes, below the prefix of the API.
pub(crate) fn routes() -> Router<Arc<Server>> {
    Router::new()
        .route("/get-missing-paths", post(missing_paths))
        .route("/upload-path", put(upload_path))
        .route(
            "/cache-config/{cache}",
            get(show).post(create).patch(configure).delete(destroy),
        )
        .fallback(no_such_route)
}

async fn no_such_route() -> Failure {
    Failure::new(Kind::NotFound, "no such route")
}

/// A failure using attic's error names.
struct Refusal(Failure);

impl<E: Into<Failure>> From<E> for Refusal {
    fn from(error: E) -> Refusal {
        Refusal(error.into())
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let name = match self.0.kind() {
            Kind::BadRequest => "RequestError",
            Kind::Forbidden => "AccessError",
            Kind::Internal => "InternalServerError",
            kind => kind.name(),
        };
        self.0.into_json(name)
    }
}

/// Checks that the caller has `right` on the cache `name`.
///
/// **Errors**: 401 without any right on the cache. With only other rights, 404 if the cache is
/// missing, else 403.
fn check(
    server: &Server,
    caller: &Caller,
    name: &str,
    right: impl Fn(&Rights) -> bool,
) -> Result<(), Failure> {
    let rights = server.services.rights(caller, name);
    if !right(&rights) && rights.is_any() {
        find_cache(&server.services, &parse_name(name)?)?;
    }
    check_right(&rights, right)
}

/// Like `check`, but the cache need not exist.
fn check_right(rights: &Rights, right: impl Fn(&Rights) -> bool) -> Result<(), Failure> {
    match right(rights) {
        true => Ok(()),
        false if rights.is_any() => {
            let message = "the token does not allow this";
            Err(Failure::new(Kind::Forbidden, message))
        }
        false => Err(unauthorized()),
    }
}

/// The authenticated caller. Others are refused before their body is read.
fn known(server: &Server, headers: &HeaderMap) -> Result<Caller, Failure> {
    match caller(server, headers) {
        caller @ (Caller::Admin | Caller::Holder(_)) => Ok(caller),
        Caller::Anonymous | Caller::Stranger(_) => Err(unauthorized()),
    }
}

fn unauthorized() -> Failure {
    Failure::new(Kind::Unauthorized, "Unauthorized.")
}

/// Which of these paths a cache lacks.
#[derive(Deserialize)]
struct MissingPathsRequest {
    cache: String,
    store_path_hashes: Vec<StorePathHash>,
}

#[derive(Serialize)]
struct MissingPathsReply {
    missing_paths: Vec<StorePathHash>,
}

async fn missing_paths(
    State(server): State<Arc<Server>>,
    request: Request,
) -> Result<Json<MissingPathsReply>, Refusal> {
    let caller = known(&server, request.headers())?;
    let wanted: MissingPathsRequest = json_body(&server, request, MISSING_LEN_MAX).await?;
    check(&server, &caller, &wanted.cache, |rights| rights.push)?;
    let look_up = move || {
        let cache = find_cache(&server.services, &parse_name(&wanted.cache)?)?;
        // The request has no NAR hashes, so it cannot vouch for a path without a valid signature.
        // The client must upload its own copy.
        let may_vouch = cache.settings.shared_as.is_some() && cache.secret.is_some();
        let (mut missing, mut present) = (Vec::new(), Vec::new());
        let now = unix_now();
        for hash in wanted
            .store_path_hashes
            .into_iter()
            .collect::<BTreeSet<_>>()
        {
            let row = server.local.store.path(&cache.name, &hash)?;
            match row.is_some_and(|row| !may_vouch || is_signed(&cache, &row.info)) {
                true => {
                    server.local.store.touch(&cache.name, &hash, now);
                    present.push(hash);
                }
                false => missing.push(hash),
            }
        }
        // The client treats these as pushed.
        server.local.publisher.reannounce(&cache, &present)?;
        for hash in present {
            if server.local.store.path(&cache.name, &hash)?.is_none() {
                missing.push(hash);
            }
        }
        Ok(missing)
    };
    let missing_paths = try_blocking(look_up).await?;
    Ok(Json(MissingPathsReply { missing_paths }))
}

/// The client's metadata for an uploaded NAR.
#[derive(Deserialize)]
struct UploadedPath {
    cache: String,
    store_path_hash: StorePathHash,
    store_path: String,
    references: Vec<String>,
    deriver: Option<String>,
    sigs: Vec<String>,
    ca: Option<String>,
    /// `sha256:` and the hash in hexadecimal digits.
    nar_hash: String,
    nar_size: u64,
}

#[derive(Serialize)]
struct UploadReply {
    kind: UploadKind,
    file_size: Option<u64>,
    /// Fraction of the NAR's bytes that were already stored.
    frac_deduplicated: Option<f64>,
}

#[derive(Clone, Copy, Serialize)]
enum UploadKind {
    Uploaded,
    Deduplicated,
}

async fn upload_path(
    State(server): State<Arc<Server>>,
    request: Request,
) -> Result<Json<UploadReply>, Refusal> {
    let caller = known(&server, request.headers())?;
    let (head, mut body) = request.into_parts();
    let announced = Announced::of(&head.headers)?;
    let preamble_len = match &announced {
        Announced::Here(_) => 0,
        Announced::InBody(len) => *len,
    };
    let len_max = server
        .local
        .config
        .store
        .nar_size_max
        .saturating_add(preamble_len);
    check_announced(&head.headers, len_max)?;
    let nar_len = announced_len(&head.headers).map(|len| len.saturating_sub(preamble_len));
    let limits = Limits {
        len_max,
        idle: server.local.config.http.body_idle_timeout,
    };
    // Before taking a permit, so slow or unauthorized clients do not block others.
    let (path, cache, begun) = admit(&server, &caller, announced, &mut body).await?;
    let permit = server
        .uploads
        .acquire()
        .await
        .expect("the semaphore stays open");
    let taking = Arc::clone(&server);
    let taken = ingest(body, limits, move |body| {
        let mut nar = begun.reader().chain(body);
        store_path(&taking, (&caller, &cache), path, nar_len, &mut nar)
    });
    let (imported, publication) = taken.await??;
    // Signing on a peer can take a long time.
    drop(permit);
    let published = publication.results().await;
    Ok(Json(conclude(&server, &imported, published)?))
}

/// Authorizes an upload. Returns its metadata, its cache, and any NAR bytes already read.
async fn admit(
    server: &Server,
    caller: &Caller,
    announced: Announced,
    body: &mut axum::body::Body,
) -> Result<(UploadedPath, Arc<Cache>, Bytes), Failure> {
    let (path, begun) = match announced {
        Announced::Here(path) => (*path, Bytes::new()),
        Announced::InBody(len) => {
            let idle = server.local.config.http.body_idle_timeout;
            let (text, begun) = read_front(body, len as usize, idle).await?;
            (parse_path(&text)?, begun)
        }
    };
    check(server, caller, &path.cache, |rights| rights.push)?;
    let cache = find_cache(&server.services, &parse_name(&path.cache)?)?;
    Ok((path, cache, begun))
}

/// The location of the upload metadata.
enum Announced {
    Here(Box<UploadedPath>),
    /// A preamble of this many bytes before the NAR.
    InBody(u64),
}

impl Announced {
    fn of(headers: &HeaderMap) -> Result<Announced, Failure> {
        let text = |name| headers.get(name).map(|value| value.as_bytes());
        if let Some(len) = text(PREAMBLE_LEN_HEADER) {
            let len = std::str::from_utf8(len)
                .ok()
                .and_then(|len| len.parse().ok());
            let len = len.filter(|len| *len <= PREAMBLE_LEN_MAX);
            let message = "Upload info is too large";
            let len = len.ok_or_else(|| Failure::new(Kind::TooLarge, message))?;
            return Ok(Announced::InBody(len));
        }
        let info = text(INFO_HEADER).ok_or_else(|| {
            Failure::bad_request(format_args!(
                "neither {INFO_HEADER} nor {PREAMBLE_LEN_HEADER}"
            ))
        })?;
        Ok(Announced::Here(Box::new(parse_path(info)?)))
    }
}

fn parse_path(text: &[u8]) -> Result<UploadedPath, Failure> {
    serde_json::from_slice(text)
        .map_err(|error| Failure::bad_request(format_args!("upload info: {error}")))
}

/// Parses upload metadata as [`store_path`] does; `None` if invalid.
pub(crate) fn parse_upload(text: &[u8], store_dir: &StoreDir) -> Option<PathInfo> {
    path_info(&parse_path(text).ok()?, store_dir).ok()
}

/// Parses `body` as each of the small request types.
pub(crate) fn parse_bodies(body: &[u8]) {
    let _ = serde_json::from_slice::<MissingPathsRequest>(body);
    if let Ok(settings) = serde_json::from_slice::<Settings>(body) {
        let _ = settings.secret();
        let _ = settings.patch(&CacheSettings::default().skip_signed_by);
    }
}

/// Stores the NAR in `body`, checks it against the metadata, and publishes it.
fn store_path(
    server: &Arc<Server>,
    (caller, cache): (&Caller, &Arc<Cache>),
    path: UploadedPath,
    nar_len: Option<u64>,
    body: &mut dyn Read,
) -> Result<(Imported, Publication), Failure> {
    let mut info = path_info(&path, &cache.settings.store_dir)?;
    drop_namesakes(cache, &mut info);
    if nar_len.is_some_and(|len| len != info.nar_size) {
        return Err(Failure::bad_request(
            "the NAR is not as long as nar_size says",
        ));
    }
    server.local.store.check_fits(info.nar_size)?;
    server
        .local
        .publisher
        .check_quota(cache, std::slice::from_ref(&info))?;
    let lease = server.local.store.lease();
    let imported = server.local.store.import(&lease, &mut *body)?;
    if imported.nar_size != info.nar_size || imported.nar_hash != info.nar_hash {
        let message = "the NAR has another hash or size than nar_hash and nar_size say";
        return Err(Failure::bad_request(message));
    }
    let publication = server
        .services
        .publish(caller, cache, vec![info], Arrival::Pushed);
    Ok((imported, publication))
}

/// Builds the response from the result of publishing.
fn conclude(
    server: &Server,
    imported: &Imported,
    published: Vec<Result<(), PublishError>>,
) -> Result<UploadReply, Failure> {
    let nar_size = imported.nar_size;
    published
        .into_iter()
        .collect::<Result<(), _>>()
        .inspect_err(|_| {
            server.local.metrics.push.paths_refused.inc();
        })?;
    server.local.metrics.push.paths.inc();
    server.local.metrics.push.nar_bytes.inc_by(nar_size);
    server.local.metrics.push.received_bytes.inc_by(nar_size);
    server
        .local
        .metrics
        .push
        .new_bytes
        .inc_by(imported.new_bytes);
    let known = nar_size.saturating_sub(imported.new_raw_bytes);
    Ok(UploadReply {
        kind: match imported.new_raw_bytes {
            0 => UploadKind::Deduplicated,
            _ => UploadKind::Uploaded,
        },
        file_size: Some(imported.file_size),
        frac_deduplicated: Some(known as f64 / nar_size.max(1) as f64),
    })
}

fn path_info(path: &UploadedPath, store_dir: &StoreDir) -> Result<PathInfo, Failure> {
    let wrong = |field: &str, error: &dyn std::fmt::Display| {
        Failure::bad_request(format_args!("{field}: {error}"))
    };
    // Attic's client sends full paths in some fields and base names in others.
    let store_path = |field, text: &str| {
        let parsed = match text.contains('/') {
            true => StorePath::parse_full(store_dir, text),
            false => text.parse(),
        };
        parsed.map_err(|error| wrong(field, &error))
    };
    let own = store_path("store_path", &path.store_path)?;
    if *own.hash() != path.store_path_hash {
        return Err(Failure::bad_request(
            "store_path_hash is not that of store_path",
        ));
    }
    let references = path.references.iter();
    let references = references.map(|text| store_path("references", text));
    let deriver = path.deriver.as_deref();
    let ca = path.ca.as_deref().filter(|ca| !ca.is_empty());
    let mut info = PathInfo {
        path: own,
        nar_hash: path
            .nar_hash
            .parse::<NarHash>()
            .map_err(|error| wrong("nar_hash", &error))?,
        nar_size: path.nar_size,
        references: references.collect::<Result<_, _>>()?,
        deriver: deriver
            .map(|text| store_path("deriver", text))
            .transpose()?,
        ca: ca
            .map(|text| text.parse().map_err(|error| wrong("ca", &error)))
            .transpose()?,
        signatures: Vec::new(),
        other_lines: Default::default(),
    };
    for text in &path.sigs {
        info.add_signature_text(text)
            .map_err(|error| wrong("sigs", &error))?;
    }
    Ok(info)
}

/// A cache's configuration in attic's format.
#[derive(Serialize)]
struct CacheConfig {
    substituter_endpoint: String,
    api_endpoint: String,
    public_key: String,
    is_public: bool,
    store_dir: String,
    priority: i32,
    upstream_cache_key_names: Vec<String>,
    retention_period: RetentionPeriod,
}

impl CacheConfig {
    fn new(view: CacheView, base: &str) -> CacheConfig {
        let names = match view.cache_everything {
            true => Vec::new(),
            false => {
                let known = view
                    .skip_signed_by
                    .iter()
                    .filter_map(|key| key.parse().ok());
                let known = known.map(|key: PublicKey| key.name().to_owned());
                known.chain(view.upstream_key_names).collect()
            }
        };
        CacheConfig {
            substituter_endpoint: format!("{base}{}", view.name),
            api_endpoint: base.to_owned(),
            public_key: view.public_key,
            is_public: view.public,
            store_dir: view.store_dir,
            priority: view.priority,
            upstream_cache_key_names: names,
            retention_period: match view.retention_period {
                // The client reads 32 bits.
                RetentionPeriod::Period(seconds) => {
                    RetentionPeriod::Period(seconds.min(u64::from(u32::MAX)))
                }
                RetentionPeriod::Global => RetentionPeriod::Global,
            },
        }
    }
}

async fn show(
    State(server): State<Arc<Server>>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Json<impl Serialize>, Refusal> {
    config(&server, &name, request.headers()).map(Json)
}

/// Serves `/<cache>/attic-cache-info`, the older URL of the cache configuration.
pub(crate) fn cache_info(
    server: &Server,
    name: &str,
    headers: &HeaderMap,
) -> hyper::Response<Body> {
    let config = config(server, name, headers).map(Json);
    config.into_response().map(Body::routed)
}

fn config(server: &Server, name: &str, headers: &HeaderMap) -> Result<CacheConfig, Refusal> {
    let found = server.local.caches.find(name);
    let is_public = { found.as_ref() }.is_some_and(|cache| cache.settings.public);
    if !is_public {
        check(server, &caller(server, headers), name, |rights| rights.pull)?;
    }
    let cache = find_cache(&server.services, &parse_name(name)?)?;
    Ok(CacheConfig::new(cache.view(), &base_url(server, headers)))
}

/// The node's URL: as configured, or derived from the request.
fn base_url(server: &Server, headers: &HeaderMap) -> String {
    if let Some(url) = &server.local.config.http.public_url {
        return url.to_string();
    }
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let scheme = match text("x-forwarded-proto") {
        Some("https") => "https",
        _ => "http",
    };
    format!("{scheme}://{}/", text(HOST.as_str()).unwrap_or("localhost"))
}

/// Settings from attic's client. Creation sends all but the retention period; an update sends those
/// the user gave, and always the period.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Settings {
    keypair: Option<Keypair>,
    is_public: Option<bool>,
    store_dir: Option<String>,
    priority: Option<i32>,
    upstream_cache_key_names: Option<Vec<String>>,
    retention_period: Option<RetentionPeriod>,
}

#[derive(Deserialize)]
enum Keypair {
    Generate,
    Keypair(String),
}

impl Settings {
    /// Whether any setting other than the retention period is present.
    fn has_others(&self) -> bool {
        self.keypair.is_some()
            || self.is_public.is_some()
            || self.store_dir.is_some()
            || self.priority.is_some()
            || self.upstream_cache_key_names.is_some()
    }

    /// **Errors**: 400 for an invalid key.
    fn secret(&self) -> Result<Option<SecretKey>, Failure> {
        match &self.keypair {
            Some(Keypair::Keypair(text)) => {
                let secret = text.trim().parse::<SecretKey>();
                Ok(Some(secret.map_err(Failure::bad_request)?))
            }
            Some(Keypair::Generate) | None => Ok(None),
        }
    }

    /// Converts to a patch. Names of `known` keys resolve to those keys; other names are stored for
    /// attic's client, which only compares names.
    fn patch(&self, known: &[PublicKey]) -> CachePatch {
        let names = self.upstream_cache_key_names.as_ref();
        let (mut keys, mut others) = (Vec::new(), Vec::new());
        for name in names.into_iter().flatten() {
            match known.iter().find(|key| key.name() == name) {
                Some(key) => keys.push(key.to_string()),
                None => others.push(name.clone()),
            }
        }
        CachePatch {
            public: self.is_public,
            priority: self.priority,
            store_dir: self.store_dir.clone(),
            skip_signed_by: names.map(|_| keys),
            upstream_key_names: names.map(|_| others),
            retention_period: self.retention_period,
            ..CachePatch::default()
        }
    }
}

async fn create(
    State(server): State<Arc<Server>>,
    Path(name): Path<String>,
    request: Request,
) -> Result<(), Refusal> {
    let caller = caller(&server, request.headers());
    check_right(&server.services.rights(&caller, &name), |rights| {
        rights.create
    })?;
    let settings: Settings = json_body(&server, request, SETTINGS_LEN_MAX).await?;
    let name = name.parse().map_err(Failure::bad_request)?;
    let secret = settings.secret()?;
    let patch = settings.patch(&CacheSettings::default().skip_signed_by);
    let created = try_blocking(move || create_cache(&server.services, &name, &patch, secret)).await;
    match created {
        Ok(_) => Ok(()),
        Err(failure) if failure.kind() == Kind::Conflict => {
            Err(Failure::new(Kind::CacheAlreadyExists, failure.message()).into())
        }
        Err(failure) => Err(failure.into()),
    }
}

async fn configure(
    State(server): State<Arc<Server>>,
    Path(name): Path<String>,
    request: Request,
) -> Result<(), Refusal> {
    let caller = caller(&server, request.headers());
    check(&server, &caller, &name, |rights| rights.configure)?;
    let mut settings: Settings = json_body(&server, request, SETTINGS_LEN_MAX).await?;
    match settings.retention_period {
        Some(RetentionPeriod::Period(_)) => {
            check(&server, &caller, &name, |rights| rights.configure_retention)?;
        }
        // The client sends this on every update, so it only applies if nothing else changes.
        Some(RetentionPeriod::Global)
            if settings.has_others()
                || !server.services.rights(&caller, &name).configure_retention =>
        {
            settings.retention_period = None;
        }
        Some(RetentionPeriod::Global) | None => {}
    }
    let secret = settings.secret()?;
    try_blocking(move || {
        let cache = find_cache(&server.services, &parse_name(&name)?)?;
        let known = &cache.settings.skip_signed_by;
        let known = [known.clone(), CacheSettings::default().skip_signed_by].concat();
        patch_cache(&server.services, &cache.name, &settings.patch(&known))?;
        if settings.keypair.is_some() {
            replace_key(&server.services, &cache.name, secret, None)?;
        }
        Ok(())
    })
    .await?;
    Ok(())
}

async fn destroy(
    State(server): State<Arc<Server>>,
    Path(name): Path<String>,
    request: Request,
) -> Result<(), Refusal> {
    let caller = caller(&server, request.headers());
    check(&server, &caller, &name, |rights| rights.destroy)?;
    let name = parse_name(&name)?;
    try_blocking(move || destroy_cache(&server.services, &name)).await?;
    Ok(())
}

const INFO_HEADER: &str = "x-attic-nar-info";
const PREAMBLE_LEN_HEADER: &str = "x-attic-nar-info-preamble-size";
const PREAMBLE_LEN_MAX: u64 = 1 << 20;
const SETTINGS_LEN_MAX: u64 = 1 << 20;
/// Enough for a system closure, at 40 bytes per path.
const MISSING_LEN_MAX: u64 = 32 << 20;
