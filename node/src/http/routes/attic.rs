//! The API that the client of attic, another Nix cache server, uses: `/_api/v1/…`.
//!
//! The differences from attic are server-side: an uploaded NAR is stored like any other, signatures by known keys are
//! verified, and an inaccessible cache looks like a missing one. A caller without rights gets 401 before any lookup.

use std::collections::BTreeSet;
use std::io::Read;

use attic_store::{NarHash, PathInfo, PublicKey, SecretKey, StoreDir, StorePath, StorePathHash};
use axum::extract::{Path, Request};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use bytes::Buf;
use hyper::header::{HOST, HeaderMap};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::api::failure::Failure;
use crate::api::rights::Rights;
use crate::api::{CachePatch, CacheView, ErrorKind, RetentionPeriod};
use crate::auth::Caller;
use crate::caches::settings::CacheSettings;
use crate::http::ingest::content_length;
use crate::http::request::{AppState, parse_name};
use crate::http::state::HttpServer;
use crate::service::caches::manage::{create_cache, destroy_cache, patch_cache, replace_key};
use crate::service::push::attic::{AtticUpload, find_missing};
use crate::service::push::{Push, acquire};
use crate::sys::task::blocking;

/// A failure that is sent with attic's error names.
pub(super) struct AtticFailure(Failure);

impl<E: Into<Failure>> From<E> for AtticFailure {
    fn from(error: E) -> Self {
        Self(error.into())
    }
}

impl IntoResponse for AtticFailure {
    fn into_response(self) -> Response {
        let name = match self.0.kind {
            ErrorKind::BadRequest => "RequestError",
            ErrorKind::Forbidden => "AccessError",
            ErrorKind::Internal => "InternalServerError",
            kind => kind.name(),
        };
        self.0.into_json(name)
    }
}

/// Checks that the caller has `right` on the cache `name`.
fn check(
    server: &HttpServer,
    caller: &Caller,
    name: &str,
    right: RightSelector,
) -> Result<(), Failure> {
    let rights = server.services.rights(caller, name);
    if right(&rights) {
        return Ok(());
    }
    Err(refusal(server, name, &rights))
}

/// A 401 without any right on the cache. With only other rights, a 404 if the cache is missing, else a 403.
fn refusal(server: &HttpServer, name: &str, rights: &Rights) -> Failure {
    match server.cache(name) {
        Err(missing) if rights.has_any() => missing,
        Ok(_) | Err(_) => access_denied(rights),
    }
}

type RightSelector = fn(&Rights) -> bool;

fn access_denied(rights: &Rights) -> Failure {
    if rights.has_any() {
        Failure::new(ErrorKind::Forbidden, "the token does not allow this")
    } else {
        Failure::new(ErrorKind::Unauthorized, "Unauthorized.")
    }
}

/// Refuses a caller without a token before its body is read.
fn require_authentication(caller: &Caller) -> Result<(), Failure> {
    match caller {
        Caller::Admin | Caller::Token(_) => Ok(()),
        Caller::Anonymous | Caller::Invalid(_) => Err(access_denied(&Rights::NONE)),
    }
}

#[derive(Deserialize)]
struct MissingPathsRequest {
    cache: String,
    store_path_hashes: BTreeSet<StorePathHash>,
}

pub(super) async fn missing_paths(
    server: AppState,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Json<Value>, AtticFailure> {
    require_authentication(&caller)?;
    let query: MissingPathsRequest = server.read_json_within(request, MISSING_LEN_MAX).await?;
    check(&server, &caller, &query.cache, |rights| rights.push)?;
    let push = Push::new(&server.services, caller, server.cache(&query.cache)?);
    let missing_paths = find_missing(push, query.store_path_hashes).await?;
    Ok(Json(json!({ "missing_paths": missing_paths })))
}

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
pub(super) struct UploadReply {
    kind: &'static str,
    file_size: u64,
    /// Fraction of the NAR's bytes that were already stored.
    frac_deduplicated: f64,
}

pub(super) async fn upload_path(
    server: AppState,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Json<UploadReply>, AtticFailure> {
    require_authentication(&caller)?;
    let (head, body) = request.into_parts();
    let (in_header, preamble_len) = read_upload_headers(&head.headers)?;
    let nar_size_max = server.local.config.store.nar_size_max;
    let mut body = server.limit_body(&head, body, nar_size_max.saturating_add(preamble_len))?;
    let nar_len = content_length(&head.headers).map(|len| len.saturating_sub(preamble_len));
    // The preamble, metadata ahead of the NAR, is read without a permit, so slow or unauthorized clients block nobody.
    let (preamble, nar_start) = body.read_prefix(preamble_len as usize).await?;
    let path = in_header.map_or_else(|| parse_metadata(&preamble), Ok)?;
    check(&server, &caller, &path.cache, |rights| rights.push)?;
    let cache = server.cache(&path.cache)?;
    let info = path_info(&path, &cache.settings.store_dir)?;
    let push = Push::new(&server.services, caller, cache);
    let permit = acquire(&server.uploads).await;
    let ingestion = body.ingest(move |body| {
        AtticUpload::receive(push, info, nar_len, nar_start.reader().chain(body))
    });
    let upload = ingestion.await??;
    let imported = upload.finish(permit).await?;
    let nar_size = imported.nar_size;
    let known_bytes = nar_size.saturating_sub(imported.new_raw_bytes);
    Ok(Json(UploadReply {
        kind: match imported.new_raw_bytes {
            0 => "Deduplicated",
            _ => "Uploaded",
        },
        file_size: imported.file_size,
        frac_deduplicated: known_bytes as f64 / nar_size.max(1) as f64,
    }))
}

/// Returns the upload's metadata if a header has it, or else the length of the body's preamble that has it.
fn read_upload_headers(headers: &HeaderMap) -> Result<(Option<UploadedPath>, u64), Failure> {
    if let Some(len) = headers.get(PREAMBLE_LEN_HEADER) {
        return match len.to_str().map(str::parse) {
            Ok(Ok(len @ ..=PREAMBLE_LEN_MAX)) => Ok((None, len)),
            _ => Err(Failure::new(
                ErrorKind::TooLarge,
                "Upload info is too large",
            )),
        };
    }
    let neither =
        || Failure::bad_request(format!("neither {INFO_HEADER} nor {PREAMBLE_LEN_HEADER}"));
    let info = headers.get(INFO_HEADER).ok_or_else(neither)?;
    Ok((Some(parse_metadata(info.as_bytes())?), 0))
}

fn parse_metadata(text: &[u8]) -> Result<UploadedPath, Failure> {
    serde_json::from_slice(text)
        .map_err(|error| Failure::bad_request(format_args!("upload info: {error}")))
}

/// Parses upload metadata as [`upload_path`] does; `None` if invalid.
#[cfg(feature = "testing")]
pub(crate) fn parse_upload(text: &[u8], store_dir: &StoreDir) -> Option<PathInfo> {
    path_info(&parse_metadata(text).ok()?, store_dir).ok()
}

/// Parses `body` as each of the small request types.
#[cfg(feature = "testing")]
pub(crate) fn parse_bodies(body: &[u8]) {
    let _ = serde_json::from_slice::<MissingPathsRequest>(body);
    if let Ok(settings) = serde_json::from_slice::<CacheSettingsRequest>(body) {
        let _ = settings.secret();
        let _ = settings.to_patch(&CacheSettings::default().skip_signed_by);
    }
}

fn path_info(path: &UploadedPath, store_dir: &StoreDir) -> Result<PathInfo, Failure> {
    let invalid_field = |field: &str, error: &dyn std::fmt::Display| {
        Failure::bad_request(format_args!("{field}: {error}"))
    };
    // Attic's client sends full paths in some fields and base names in others.
    let store_path = |field, text: &str| {
        let parsed = if text.contains('/') {
            StorePath::parse_full(store_dir, text)
        } else {
            text.parse()
        };
        parsed.map_err(|error| invalid_field(field, &error))
    };
    let own = store_path("store_path", &path.store_path)?;
    if *own.hash() != path.store_path_hash {
        let message = "store_path_hash is not that of store_path";
        return Err(Failure::bad_request(message));
    }
    let references = path.references.iter();
    let references = references.map(|text| store_path("references", text));
    let deriver = path.deriver.as_ref();
    let deriver = deriver.map(|text| store_path("deriver", text));
    let ca = path.ca.as_deref().filter(|ca| !ca.is_empty());
    let ca = ca.map(str::parse).transpose();
    let nar_hash = path.nar_hash.parse::<NarHash>();
    let mut info = PathInfo {
        path: own,
        nar_hash: nar_hash.map_err(|error| invalid_field("nar_hash", &error))?,
        nar_size: path.nar_size,
        references: references.collect::<Result<_, _>>()?,
        deriver: deriver.transpose()?,
        ca: ca.map_err(|error| invalid_field("ca", &error))?,
        signatures: Vec::new(),
        other_lines: Default::default(),
    };
    for text in &path.sigs {
        info.add_signature_text(text)
            .map_err(|error| invalid_field("sigs", &error))?;
    }
    Ok(info)
}

/// A cache's configuration in attic's format.
#[derive(Serialize)]
struct CacheConfigReply {
    substituter_endpoint: String,
    api_endpoint: String,
    public_key: String,
    is_public: bool,
    store_dir: String,
    priority: i32,
    upstream_cache_key_names: Vec<String>,
    retention_period: RetentionPeriod,
}

impl CacheConfigReply {
    fn new(view: CacheView, base: &str) -> Self {
        // Attic's client skips the paths that are signed under these key names. A cache has some such keys in full
        // (`skip_signed_by`), and others only by name (`upstream_key_names`).
        let mut names = Vec::new();
        if !view.cache_everything {
            let known = view.skip_signed_by.iter().flat_map(|key| key.parse());
            names.extend(known.map(|key: PublicKey| key.name().to_owned()));
            names.extend(view.upstream_key_names);
        }
        Self {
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

/// Serves a cache's configuration, also under its older URL `/<cache>/attic-cache-info`.
pub(in crate::http) async fn cache_config(
    server: AppState,
    name: Path<String>,
    headers: HeaderMap,
) -> Response {
    config(&server, &name, &headers).map(Json).into_response()
}

fn config(
    server: &HttpServer,
    name: &str,
    headers: &HeaderMap,
) -> Result<CacheConfigReply, AtticFailure> {
    if !server.may_serve(name, headers) {
        return Err(refusal(server, name, &server.rights(headers, name)).into());
    }
    let view = server.cache(name)?.view();
    Ok(CacheConfigReply::new(view, &base_url(server, headers)))
}

/// The node's URL: as configured, or derived from the request.
fn base_url(server: &HttpServer, headers: &HeaderMap) -> String {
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

/// The settings that attic's client sends. To create a cache, it sends all but the retention period. To update one, it
/// sends those that the user gave, and always the period.
#[derive(Default, Deserialize)]
#[serde(default)]
struct CacheSettingsRequest {
    keypair: Option<KeypairSetting>,
    is_public: Option<bool>,
    store_dir: Option<String>,
    priority: Option<i32>,
    upstream_cache_key_names: Option<Vec<String>>,
    retention_period: Option<RetentionPeriod>,
}

#[derive(Deserialize)]
enum KeypairSetting {
    Generate,
    Keypair(String),
}

impl CacheSettingsRequest {
    fn has_non_retention_setting(&self) -> bool {
        self.keypair.is_some()
            || self.is_public.is_some()
            || self.store_dir.is_some()
            || self.priority.is_some()
            || self.upstream_cache_key_names.is_some()
    }

    fn secret(&self) -> Result<Option<SecretKey>, Failure> {
        let Some(KeypairSetting::Keypair(text)) = &self.keypair else {
            return Ok(None);
        };
        text.trim().parse().map(Some).map_err(Failure::bad_request)
    }

    /// Converts to a patch. Attic names the keys whose paths a push skips. Names of `known` keys resolve to those keys,
    /// so that signatures can be verified. Other names are stored for attic's client, which only compares names.
    fn to_patch(&self, known: &[PublicKey]) -> CachePatch {
        let names = self.upstream_cache_key_names.as_ref();
        let mut keys = Vec::new();
        let mut others = Vec::new();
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

pub(super) async fn create_config(
    server: AppState,
    Extension(caller): Extension<Caller>,
    name: Path<String>,
    request: Request,
) -> Result<(), AtticFailure> {
    let rights = server.services.rights(&caller, &name);
    if !rights.create {
        return Err(access_denied(&rights).into());
    }
    let settings: CacheSettingsRequest = server.read_json(request).await?;
    let name = name.parse().map_err(Failure::bad_request)?;
    let secret = settings.secret()?;
    let patch = settings.to_patch(&CacheSettings::default().skip_signed_by);
    let create = move || create_cache(&server.services, &caller, &name, patch, secret);
    match blocking(create).await {
        Ok(_) => Ok(()),
        Err(failure) if failure.kind == ErrorKind::Conflict => {
            Err(Failure::new(ErrorKind::CacheAlreadyExists, failure.message).into())
        }
        Err(failure) => Err(failure.into()),
    }
}

pub(super) async fn patch_config(
    server: AppState,
    Extension(caller): Extension<Caller>,
    name: Path<String>,
    request: Request,
) -> Result<(), AtticFailure> {
    check(&server, &caller, &name, |rights| rights.configure)?;
    let mut settings: CacheSettingsRequest = server.read_json(request).await?;
    match settings.retention_period {
        Some(RetentionPeriod::Period(_)) => {
            check(&server, &caller, &name, |rights| rights.configure_retention)?;
        }
        // The client sends `Global` whenever the user gave no period, so it applies only if nothing else changes.
        Some(RetentionPeriod::Global)
            if settings.has_non_retention_setting()
                || !server.services.rights(&caller, &name).configure_retention =>
        {
            settings.retention_period = None;
        }
        Some(RetentionPeriod::Global) | None => {}
    }
    let secret = settings.secret()?;
    blocking(move || {
        let cache = server.cache(&name)?;
        let known = &cache.settings.skip_signed_by;
        let known = [known.clone(), CacheSettings::default().skip_signed_by].concat();
        patch_cache(&server.services, &cache.name, &settings.to_patch(&known))?;
        if settings.keypair.is_some() {
            replace_key(&server.services, &cache.name, secret, None)?;
        }
        Ok(())
    })
    .await
}

pub(super) async fn destroy_config(
    server: AppState,
    Extension(caller): Extension<Caller>,
    name: Path<String>,
) -> Result<(), AtticFailure> {
    check(&server, &caller, &name, |rights| rights.destroy)?;
    let name = parse_name(&name)?;
    blocking(move || destroy_cache(&server.services, &name)).await?;
    Ok(())
}

const INFO_HEADER: &str = "x-attic-nar-info";
const PREAMBLE_LEN_HEADER: &str = "x-attic-nar-info-preamble-size";
const PREAMBLE_LEN_MAX: u64 = 1 << 20;
/// Enough for a system closure, at 40 bytes per path.
const MISSING_LEN_MAX: u64 = 32 << 20;
