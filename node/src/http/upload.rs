//! `PUT` by plain `nix copy --to http://…`.
//!
//! A NAR in any compression is stored under its content hash as it streams in, and stays invisible.
//! Its upload file name is recorded, because Nix checks for that name before sending. The narinfo,
//! which may come hours later, is parsed, checked against the stored bytes, signed and published.
//! Neither is served verbatim.

use std::sync::Arc;

use attic_store::{NarHash, NarInfo, StorePathHash};
use bytes::Bytes;
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::{Request, Response, StatusCode};
use serde::de::IgnoredAny;
use tokio::sync::SemaphorePermit;
use tokio::task::spawn_blocking;

use crate::api::failure::{Failure, Kind};
use crate::auth::Caller;
use crate::caches::Cache;
use crate::caches::nar_file::{NarFile, unknown_ending};
use crate::caches::publish_error::PublishError;
use crate::http::body::Body;
use crate::http::ingest::{
    Limits, announced_len, check_announced, content_encoding, ingest, read_decoded,
};
use crate::http::refused::PATIENCE;
use crate::http::request::caller;
use crate::http::state::Server;
use crate::http::target::{BlobKey, BlobKind, Object, Target};
use crate::service::fetch::bring;
use crate::service::upload::{COMPRESSIONS, publish_narinfo, store_nar};
use crate::sys::decode::Encoding;
use crate::sys::task::{blocking, joined};

/// Handles an authorized `PUT`. Dropping the future abandons it; an unanswered upload is not
/// visible.
pub(crate) async fn put(
    server: &Arc<Server>,
    request: Request<Incoming>,
) -> Result<Response<Body>, Failure> {
    let (head, body) = request.into_parts();
    let target = head
        .uri
        .path_and_query()
        .map_or("", |target| target.as_str());
    let name = target;
    let target = Target::parse(name).ok_or_else(no_such_object)?;
    let cache = server.local.caches.find(target.cache);
    let cache = cache.ok_or_else(|| Failure::new(Kind::NoSuchCache, "no such cache"))?;
    let object = target.object.ok_or_else(|| misnamed(name))?;
    if let Object::NarOf(_) = object {
        return Err(misnamed(name));
    }
    if object == Object::CacheInfo {
        let message = "nix-cache-info is made by the node; use `cache configure`";
        return Err(Failure::new(Kind::MethodNotAllowed, message));
    }
    let len_max = body_len_max(server, &object);
    check_announced(&head.headers, len_max)?;
    let refused = server.recent_refusals.find(name);
    let idle = server.local.config.http.body_idle_timeout;
    let limits = Limits {
        len_max,
        idle: refused.as_ref().map_or(idle, |_| idle.min(PATIENCE)),
    };
    let taken = take(server, cache, object, &head, body, limits).await;
    match (taken, refused) {
        (Ok(()), _) => {
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::CREATED;
            Ok(response)
        }
        // The retry of a refused upload may send nothing, or only the body's tail.
        (Err(failure), Some(refused))
            if matches!(failure.kind(), Kind::Timeout | Kind::BadRequest) =>
        {
            Err(refused)
        }
        (Err(failure), _) => {
            if failure.is_disk_full() {
                let (kind, message) = (failure.kind(), failure.message());
                server.recent_refusals.note(name, kind, message);
            }
            Err(failure)
        }
    }
}

/// Waits for a permit, then receives the object.
async fn take(
    server: &Arc<Server>,
    cache: Arc<Cache>,
    object: Object,
    head: &Parts,
    body: Incoming,
    limits: Limits,
) -> Result<(), Failure> {
    let permits = match object {
        Object::NarInfo(_) => &server.narinfo_uploads,
        _ => &server.uploads,
    };
    let permit = permits.acquire().await.expect("the semaphore stays open");
    match object {
        Object::NarInfo(hash) => {
            let text = small(server, head, body, limits).await?;
            let caller = caller(server, &head.headers);
            put_narinfo(server, (caller, cache), hash, text, permit).await
        }
        Object::Nar { file, .. } => put_nar(server, cache, file, head, body, limits).await,
        Object::Listing(_) => put_listing(small(server, head, body, limits).await?).await,
        Object::Blob(key) => {
            let bytes = small(server, head, body, limits).await?;
            put_blob(server, cache, key, bytes).await
        }
        Object::NarOf(_) => Err(no_such_object()),
        Object::CacheInfo => Ok(()),
    }
}

/// Bytes that the body of an object may have.
fn body_len_max(server: &Server, object: &Object) -> u64 {
    match object {
        Object::NarInfo(_) => NarInfo::LEN_MAX as u64,
        // The bound that matters is on the decompressed NAR; no sane compressor expands it by half.
        Object::Nar { .. } => server.local.config.store.nar_size_max.saturating_mul(3) / 2,
        Object::Listing(_) => LISTING_LEN_MAX,
        Object::Blob(key) => match key.kind {
            BlobKind::Log => LOG_LEN_MAX,
            BlobKind::Realisation | BlobKind::BuildTrace => TRACE_LEN_MAX,
            BlobKind::DebugInfo => DEBUG_INFO_LEN_MAX,
        },
        Object::NarOf(_) | Object::CacheInfo => 0,
    }
}

fn no_such_object() -> Failure {
    Failure::new(Kind::NotFound, "a cache has no object of this name")
}

/// Explains an invalid object name to an uploader. Readers just get a 404.
fn misnamed(target: &str) -> Failure {
    let path = target.split('?').next().unwrap_or(target);
    let name = path.splitn(3, '/').nth(2).unwrap_or_default();
    if let Some(file) = name.strip_prefix("nar/") {
        return match unknown_ending(file) {
            Some(ending) => Failure::new(
                Kind::Unsupported,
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

async fn put_narinfo(
    server: &Arc<Server>,
    (caller, cache): (Caller, Arc<Cache>),
    hash: StorePathHash,
    text: Bytes,
    permit: SemaphorePermit<'_>,
) -> Result<(), Failure> {
    let store_dir = cache.settings.store_dir.clone();
    let parse = blocking(move || NarInfo::parse(&text, &store_dir));
    let narinfo = parse.await.map_err(Failure::bad_request)?;
    if *narinfo.info.path.hash() != hash {
        return Err(Failure::bad_request(
            "StorePath is not that of the file name",
        ));
    }
    let nar = narinfo.info.nar_hash;
    let publish = |brought: Option<NarHash>| {
        let (taking, of) = (Arc::clone(server), Arc::clone(&cache));
        let (caller, narinfo) = (caller.clone(), narinfo.clone());
        spawn_blocking(move || publish_narinfo(&taking.services, (&caller, &of), narinfo, brought))
    };
    let mut taken = joined(publish(None).await);
    if matches!(taken, Err(PublishError::NarAbsent))
        && let Some(_lease) = bring(&server.services, &cache, hash, nar).await
    {
        taken = joined(publish(Some(nar)).await);
    }
    let (nar_size, references, publication) = taken.inspect_err(|_| server.services.refused())?;
    // Signing on a peer can take a long time.
    drop(permit);
    let published = publication.results().await.into_iter();
    published
        .collect::<Result<(), _>>()
        .inspect_err(|_| server.services.refused())?;
    let saying = Arc::clone(server);
    blocking(move || {
        saying
            .services
            .reannounce_references(&cache, hash, references)
    })
    .await?;
    server.local.metrics.push.paths.inc();
    server.local.metrics.push.nar_bytes.inc_by(nar_size);
    Ok(())
}

async fn put_nar(
    server: &Arc<Server>,
    cache: Arc<Cache>,
    file: NarFile,
    head: &Parts,
    body: Incoming,
    limits: Limits,
) -> Result<(), Failure> {
    if content_encoding(&head.headers)? != Encoding::Identity {
        let message = "a NAR is compressed by its file name, not by Content-Encoding";
        return Err(Failure::new(Kind::Unsupported, message));
    }
    if let Some(len) = announced_len(&head.headers) {
        let store = server.local.store.clone();
        blocking(move || store.check_fits(len)).await?;
    }
    let publisher = server.local.publisher.clone();
    let stored = ingest(body, limits, move |body| {
        store_nar(&publisher, &cache, &file, body)
    })
    .await??;
    server
        .local
        .metrics
        .push
        .received_bytes
        .inc_by(stored.received);
    server.local.metrics.push.new_bytes.inc_by(stored.new_bytes);
    Ok(())
}

/// The node generates listings from the NAR. An uploaded listing is validated and dropped, so
/// clients that send one succeed.
async fn put_listing(text: Bytes) -> Result<(), Failure> {
    blocking(move || check_json(&text)).await
}

async fn put_blob(
    server: &Arc<Server>,
    cache: Arc<Cache>,
    key: BlobKey,
    bytes: Bytes,
) -> Result<(), Failure> {
    let store = server.local.store.clone();
    let put = move || {
        key.check(&bytes).map_err(Failure::bad_request)?;
        let put = cache
            .life
            .while_alive(|| store.put_blob(&cache.name, &key.stored(), &bytes));
        Ok(put.ok_or_else(|| Failure::new(Kind::NoSuchCache, "no such cache"))??)
    };
    blocking(put).await
}

async fn small(
    server: &Server,
    head: &Parts,
    body: Incoming,
    limits: Limits,
) -> Result<Bytes, Failure> {
    let bytes = read_decoded(&head.headers, body, limits).await?;
    server
        .local
        .metrics
        .push
        .received_bytes
        .inc_by(bytes.len() as u64);
    Ok(bytes)
}

fn check_json(text: &[u8]) -> Result<(), Failure> {
    let checked = serde_json::from_slice::<IgnoredAny>(text);
    checked
        .map(drop)
        .map_err(|error| Failure::bad_request(format!("not JSON: {error}")))
}

const LISTING_LEN_MAX: u64 = 64 << 20;
const LOG_LEN_MAX: u64 = 64 << 20;
/// Old clients list all dependent realisations.
const TRACE_LEN_MAX: u64 = 256 << 10;
const DEBUG_INFO_LEN_MAX: u64 = 8 << 10;
