//! Handles the `PUT` requests of a plain `nix copy --to http://…`.
//!
//! A NAR in any compression is stored under its content hash as it streams in, and stays invisible. Its upload file
//! name is recorded, because Nix checks for that name before sending. The narinfo, which may come hours later, is
//! parsed, checked against the stored bytes, signed and published. Neither is served verbatim.

use std::sync::Arc;

use attic_store::nar::LISTING_LEN_MAX;
use attic_store::{NarHash, NarInfo, StorePathHash};
use bytes::Bytes;
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};
use serde::de::IgnoredAny;
use tokio::sync::SemaphorePermit;

use crate::api::ErrorKind;
use crate::api::failure::Failure;
use crate::auth::Caller;
use crate::caches::Cache;
use crate::caches::blob::{BlobKey, BlobKind};
use crate::caches::nar_file::{NarFileName, unknown_ending};
use crate::caches::publish::PathArrival;
use crate::caches::publish_error::PublishError;
use crate::fetch::download::spec::NarEncoding;
use crate::fetch::resolve::NarQuery;
use crate::http::body::Body;
use crate::http::ingest::{LimitedBody, content_encoding, content_length};
use crate::http::refused::WAIT_MAX;
use crate::http::request::authenticate;
use crate::http::state::{HttpServer, acquire};
use crate::http::target::{CacheObject, RequestTarget};
use crate::local_node::LocalNode;
use crate::service::Services;
use crate::service::errors::no_such_cache;
use crate::service::push::upload::{COMPRESSIONS, store_nar};
use crate::sys::decode::ContentEncoding;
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
    let received = receive(server, cache, object, head, body).await;
    match (received, refused) {
        (Ok(()), _) => {
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::CREATED;
            Ok(response)
        }
        // Such a retry stalls, or sends only the body's tail. The first error is repeated, as it names the real cause.
        (Err(failure), Some(refused))
            if matches!(failure.kind(), ErrorKind::Timeout | ErrorKind::BadRequest) =>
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
    server: &Arc<HttpServer>,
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
    if let CacheObject::Nar { file, .. } = object {
        return put_nar(server, cache, file, head, body).await;
    }
    let bytes = body.decode(content_encoding(&head.headers)?).await?;
    let metrics = &server.local.metrics.push;
    metrics.received_bytes.inc_by(bytes.len() as u64);
    match object {
        CacheObject::NarInfo(hash) => {
            let caller = authenticate(server, &head.headers);
            put_narinfo(&server.services, (caller, cache), hash, bytes, permit).await
        }
        CacheObject::Listing(_) => blocking(move || check_listing(&bytes)).await,
        CacheObject::Blob(key) => {
            let local = Arc::clone(&server.local);
            blocking(move || put_blob(&local, &cache, &key, &bytes)).await
        }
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

/// Checks a narinfo against its uploaded NAR, and publishes the path. Its references are then announced to the cluster
/// again, because Nix does not push those that it finds here, and another member may just have removed them.
async fn put_narinfo(
    services: &Arc<Services>,
    (caller, cache): (Caller, Arc<Cache>),
    hash: StorePathHash,
    text: Bytes,
    permit: SemaphorePermit<'_>,
) -> Result<(), Failure> {
    let store_dir = cache.settings.store_dir.clone();
    let parse = blocking(move || NarInfo::parse(&text, &store_dir));
    let narinfo = parse.await.map_err(Failure::bad_request)?;
    if *narinfo.info.path.hash() != hash {
        let message = "StorePath is not that of the file name";
        return Err(Failure::bad_request(message));
    }
    let info = &narinfo.info;
    let nar = info.nar_hash;
    let nar_size = info.nar_size;
    let references: Vec<_> = info.references.iter().map(|path| *path.hash()).collect();
    let publish = |fetched: Option<NarHash>| {
        let caller = caller.clone();
        let cache = Arc::clone(&cache);
        let narinfo = narinfo.clone();
        services.blocking(move |services| {
            let publisher = &services.local.publisher;
            publisher.check_upload(&cache, &narinfo, fetched)?;
            Ok(services.publish(&caller, &cache, vec![narinfo.info], PathArrival::Put))
        })
    };
    let query = NarQuery {
        cache: Arc::clone(&cache),
        nar,
        path: Some(hash),
        encoding: NarEncoding::Plain,
    };
    let mut received = publish(None).await;
    // Nix sends no NAR for a narinfo that the cache has served, as in `nix store sign`, so the node fetches it itself.
    if matches!(received, Err(PublishError::NarAbsent))
        && let Some(_handle) = services.resolver.store_nar(&query).await
    {
        received = publish(Some(nar)).await;
    }
    let publication = received.inspect_err(|_| services.count_refused_path())?;
    // Publishing may wait long for a member to sign, which must not block other uploads.
    drop(permit);
    let results = services.finish_push(publication).await;
    let published: Result<(), _> = results.into_iter().collect();
    published.inspect_err(|_| services.count_refused_path())?;
    let announced = services.blocking(move |services| {
        services.reannounce_references(&caller, &cache, hash, references)
    });
    announced.await?;
    services.local.metrics.push.paths.inc();
    services.local.metrics.push.nar_bytes.inc_by(nar_size);
    Ok(())
}

async fn put_nar(
    server: &Arc<HttpServer>,
    cache: Arc<Cache>,
    file: NarFileName,
    head: &Parts,
    body: LimitedBody,
) -> Result<(), Failure> {
    if content_encoding(&head.headers)? != ContentEncoding::Identity {
        let message = "a NAR is compressed by its file name, not by Content-Encoding";
        return Err(Failure::new(ErrorKind::Unsupported, message));
    }
    if let Some(len) = content_length(&head.headers) {
        let fits = server.services.blocking(move |services| {
            services.free_space_for(len)?;
            services.local.store.check_fits(len)
        });
        fits.await?;
    }
    let local = Arc::clone(&server.local);
    let stored = body.ingest(move |body| store_nar(&local, &cache, &file, body));
    stored.await?
}

/// The node generates listings from the NAR. An uploaded listing is validated and dropped, so
/// clients that send one succeed.
fn check_listing(text: &[u8]) -> Result<(), Failure> {
    let checked = serde_json::from_slice::<IgnoredAny>(text).map(drop);
    checked.map_err(|error| Failure::bad_request(format!("not JSON: {error}")))
}

/// Stores a build log, realisation or debug link, and wakes the job that finds the store path to which it belongs.
fn put_blob(local: &LocalNode, cache: &Cache, key: &BlobKey, bytes: &Bytes) -> Result<(), Failure> {
    key.check(bytes).map_err(Failure::bad_request)?;
    let put = || local.store.put_blob(&cache.name, &key.store_key(), bytes);
    let stored = cache.lifecycle.while_alive(put);
    stored.ok_or_else(no_such_cache)??;
    let uploads = &local.unattached_uploads;
    if key.kind == BlobKind::DebugInfo {
        uploads.on_link_added(cache.serial, key.store_key());
    }
    uploads.request_search();
    Ok(())
}
