//! Handles the `PUT` requests of a plain `nix copy --to http://…`.
//!
//! A NAR in any compression is stored under its content hash as it streams in, and stays invisible. Its upload file
//! name is recorded, because Nix checks for that name before sending. The narinfo, which may come hours later, is
//! parsed, checked against the stored bytes, signed and published. Neither is served verbatim.

use std::sync::Arc;

use attic_store::nar::LISTING_LEN_MAX;
use attic_store::narinfo::Compression;
use attic_store::{NarInfo, StorePathHash};
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};
use serde::de::IgnoredAny;

use crate::api::ErrorKind;
use crate::api::failure::Failure;
use crate::auth::Caller;
use crate::caches::Cache;
use crate::caches::nar_file::{NarFileName, unknown_ending};
use crate::http::body::Body;
use crate::http::ingest::{LimitedBody, content_encoding, content_length};
use crate::http::refused::WAIT_MAX;
use crate::http::request::authenticate;
use crate::http::state::HttpServer;
use crate::http::target::{CacheObject, RequestTarget};
use crate::service::errors::no_such_cache;
use crate::service::push::upload::{COMPRESSIONS, publish_narinfo, store_blob, store_nar};
use crate::service::push::{Push, acquire};
use crate::sys::task::blocking;

/// Handles a `PUT` to the target `name`. An upload becomes visible only when it is complete.
pub(crate) async fn put(
    server: &Arc<HttpServer>,
    name: &str,
    head: &Parts,
    body: Incoming,
) -> Result<Response<Body>, Failure> {
    let caller = authenticate(server, &head.headers);
    let cache = RequestTarget::parse(head.uri.path()).map_or("", |target| target.cache);
    if !server.services.rights(&caller, cache).push {
        server.services.require_admin_token(&caller)?;
    }
    let target = RequestTarget::parse(name).ok_or_else(no_such_object)?;
    let caches = &server.local.caches;
    let cache = caches.find(target.cache).ok_or_else(no_such_cache)?;
    let object = target.object.ok_or_else(|| invalid_name_error(name))?;
    let len_max = match &object {
        CacheObject::NarInfo(_) => NarInfo::LEN_MAX as u64,
        // The bound that matters is on the decompressed NAR; no sane compressor expands it by half.
        CacheObject::Nar { .. } => server.local.config.store.nar_size_max.saturating_mul(3) / 2,
        CacheObject::Listing(_) => LISTING_LEN_MAX as u64,
        CacheObject::Blob(key) => key.len_max() as u64,
        CacheObject::AtticNar(_) | CacheObject::Pin(_) => return Err(invalid_name_error(name)),
        CacheObject::CacheInfo => {
            let message = "nix-cache-info is made by the node; use `cache configure`";
            return Err(Failure::new(ErrorKind::MethodNotAllowed, message));
        }
    };
    let mut body = server.limit_body(head, axum::body::Body::new(body), len_max)?;
    // Nix retries an upload that a full disk refused, but may send nothing, so the wait for its body is short.
    let refused = server.recent_refusals.find(name);
    if refused.is_some() {
        body.idle_timeout = body.idle_timeout.min(WAIT_MAX);
    }
    let received = receive(server, caller, cache, object, head, body).await;
    match (received, refused) {
        (Ok(()), _) => {
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::CREATED;
            Ok(response)
        }
        // Such a retry stalls, or sends only the body's tail. The first error is repeated, as it names the real cause.
        (Err(failure), Some(refused))
            if matches!(failure.kind, ErrorKind::Timeout | ErrorKind::BadRequest) =>
        {
            Err(refused)
        }
        (Err(failure), _) => {
            if failure.is_disk_full() {
                server.recent_refusals.record(name, &failure);
            }
            Err(failure)
        }
    }
}

/// Waits for a permit, then receives the object.
async fn receive(
    server: &HttpServer,
    caller: Caller,
    cache: Arc<Cache>,
    object: CacheObject,
    head: &Parts,
    body: LimitedBody,
) -> Result<(), Failure> {
    let permits = match object {
        CacheObject::NarInfo(_) => &server.narinfo_uploads,
        _ => &server.uploads,
    };
    let permit = acquire(permits).await;
    let push = Push::new(&server.services, caller, Arc::clone(&cache));
    if let CacheObject::Nar { file, .. } = object {
        return put_nar(push, file, head, body).await;
    }
    let bytes = body.decode(content_encoding(&head.headers)?).await?;
    let metrics = &server.local.metrics.push;
    metrics.received_bytes.inc_by(bytes.len() as u64);
    match object {
        CacheObject::NarInfo(hash) => {
            let narinfo = blocking(move || parse_narinfo(&bytes, &cache, &hash)).await?;
            publish_narinfo(push, narinfo, permit).await
        }
        CacheObject::Listing(_) => blocking(move || check_listing(&bytes)).await,
        CacheObject::Blob(key) => blocking(move || store_blob(&push, &key, &bytes)).await,
        CacheObject::Nar { .. }
        | CacheObject::AtticNar(_)
        | CacheObject::CacheInfo
        | CacheObject::Pin(_) => Err(no_such_object()),
    }
}

fn no_such_object() -> Failure {
    Failure::new(ErrorKind::NotFound, "a cache has no object of this name")
}

/// Explains an invalid object name to an uploader. Readers just get a 404.
fn invalid_name_error(target: &str) -> Failure {
    let path = target.split('?').next().unwrap_or(target);
    let name = path.splitn(3, '/').nth(2).unwrap_or_default();
    if let Some(file) = name.strip_prefix("nar/") {
        return match unknown_ending(file) {
            Some(ending) => Failure::new(
                ErrorKind::Unsupported,
                format_args!("compression {ending} is not supported; {COMPRESSIONS} are"),
            ),
            None => Failure::bad_request(
                "a NAR's file is named by 52 digits of Nix's base 32 and .nar, .nar.zst, .nar.xz, \
                 .nar.bz2 or .nar.br",
            ),
        };
    }
    if name.ends_with(".narinfo") || name.ends_with(".ls") {
        return Failure::bad_request("the file is not named by 32 digits of Nix's base 32");
    }
    no_such_object()
}

fn parse_narinfo(text: &[u8], cache: &Cache, hash: &StorePathHash) -> Result<NarInfo, Failure> {
    let narinfo = NarInfo::parse(text, &cache.settings.store_dir).map_err(Failure::bad_request)?;
    if narinfo.info.path.hash() != hash {
        let message = "StorePath is not that of the file name";
        return Err(Failure::bad_request(message));
    }
    Ok(narinfo)
}

async fn put_nar(
    push: Push,
    file: NarFileName,
    head: &Parts,
    body: LimitedBody,
) -> Result<(), Failure> {
    if content_encoding(&head.headers)? != Compression::None {
        let message = "a NAR is compressed by its file name, not by Content-Encoding";
        return Err(Failure::new(ErrorKind::Unsupported, message));
    }
    if let Some(len) = content_length(&head.headers) {
        let push = push.clone();
        blocking(move || push.require_space(len)).await?;
    }
    body.ingest(move |body| store_nar(&push, &file, body))
        .await?
}

/// The node generates listings from the NAR. An uploaded listing is validated and dropped, so
/// clients that send one succeed.
fn check_listing(text: &[u8]) -> Result<(), Failure> {
    let checked = serde_json::from_slice::<IgnoredAny>(text).map(drop);
    checked.map_err(|error| Failure::bad_request(format!("not JSON: {error}")))
}
