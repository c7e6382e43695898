//! Serves the small objects of a cache: `nix-cache-info`, listings, pins and blobs. A *blob* is a build log, a debug
//! link, a realisation or a build trace.

use std::sync::Arc;
use std::time::Duration;

use attic_store::{ObjectReader, Store, StoreError, StorePathHash};
use bytes::Bytes;
use futures::{TryStreamExt, stream};
use hyper::header::{CONTENT_LENGTH, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use tokio::time::timeout;

use crate::api::ErrorKind;
use crate::api::failure::Failure;
use crate::caches::Cache;
use crate::caches::blob::{BlobKey, BlobKind};
use crate::caches::build_trace::BuildTrace;
use crate::caches::debug_link::with_plain_archive;
use crate::cluster::paths::debug_links;
use crate::http::body::Body;
use crate::http::error::not_found;
use crate::http::headers::{etag, revalidated_response};
use crate::http::object::shared_logs::SharedLogs;
use crate::http::state::HttpServer;
use crate::metrics::Origin;
use crate::service::caches::pinning::published_path;
use crate::sys::task::blocking;

mod shared_logs;

pub(crate) fn cache_info(cache: &Cache, head: &Parts) -> Response<Body> {
    let text = cache.info_text.clone();
    respond(cache, text, "text/x-nix-cache-info", head)
}

/// Serves `<hash>.ls`, the listing of a path's NAR. A NAR that was just downloaded is stored first, to be found here.
pub(crate) async fn listing(
    server: &Arc<HttpServer>,
    cache: Arc<Cache>,
    hash: StorePathHash,
    head: &Parts,
) -> Response<Body> {
    server.services.store_downloads_of([hash].into()).await;
    let name = cache.name.clone();
    let read = move |store: &Store| match store.path(&name, &hash)? {
        Some(row) => store.open_listing(&row.info.nar_hash),
        None => Ok(None),
    };
    match server.read("object", read).await {
        Ok(Some(reader)) => respond_from_store(server, &cache, reader, JSON_TYPE, head),
        Ok(None) | Err(_) => not_found(),
    }
}

/// `pins/<name>`: the store path of a published pin, as one line.
pub(crate) async fn pin(
    server: &HttpServer,
    cache: Arc<Cache>,
    name: String,
    head: &Parts,
) -> Response<Body> {
    let services = Arc::clone(&server.services);
    if cache.settings.shared_as.is_some()
        && let Some((_, cluster)) = services.as_shared_once_started(&cache).await
    {
        // The node first catches up with the other members, or a machine that deploys at boot would get an old pin.
        cluster.member.finder.sync.wait().await;
    }
    let owned = Arc::clone(&cache);
    let read = move |_: &Store| published_path(&services, &owned, &name);
    let Ok(Some(path)) = server.read("object", read).await else {
        return not_found();
    };
    let line = path.full(&cache.settings.store_dir) + "\n";
    respond(&cache, line.into(), TEXT_TYPE, head)
}

/// Serves a blob from the store or a remote source. A debug link is rewritten to name the uncompressed NAR, as
/// debuggers cannot read zstd. One that an older release stored under the bare `key.text` is served unchanged.
pub(crate) async fn blob(
    server: &Arc<HttpServer>,
    cache: Arc<Cache>,
    key: BlobKey,
    head: &Parts,
) -> Response<Body> {
    if key.kind == BlobKind::Log {
        return log(server, cache, key, head).await;
    }
    let owned = Arc::clone(&cache);
    let kind = key.kind;
    let requested = key.clone();
    let read = move |store: &Store| match (store.blob(&owned.name, &key.store_key())?, kind) {
        (Some(text), BlobKind::DebugInfo) => with_plain_archive(store, &owned, text).map(Some),
        (None, BlobKind::DebugInfo) => store.blob(&owned.name, &key.text),
        (text, _) => Ok(text),
    };
    let mut found = server.read("object", read).await;
    let mut origin = Origin::Local;
    if matches!(found, Ok(None))
        && let Some((blob, from)) = remote_blob(server, &cache, &requested, head).await
    {
        found = Ok(Some(blob));
        origin = from;
    }
    // The cache signs only build traces that its own writers have sent.
    if kind == BlobKind::BuildTrace
        && origin != Origin::Upstream
        && let Ok(Some(text)) = &found
        && let Some(signed) = signed_trace(server, &cache, &requested, text).await
    {
        found = Ok(Some(signed));
    }
    let Ok(Some(bytes)) = found else {
        return not_found();
    };
    server.local.metrics.sent(origin).inc_by(bytes.len() as u64);
    respond(&cache, bytes, JSON_TYPE, head)
}

/// Serves a build log. It is the only blob that is too long for each response to have a copy.
async fn log(
    server: &Arc<HttpServer>,
    cache: Arc<Cache>,
    key: BlobKey,
    head: &Parts,
) -> Response<Body> {
    let name = cache.name.clone();
    let store_key = key.store_key();
    let open = move |store: &Store| store.open_blob(&name, &store_key);
    let remote = match server.read("object", open).await {
        Ok(Some(reader)) => return respond_from_store(server, &cache, reader, TEXT_TYPE, head),
        Ok(None) => remote_blob(server, &cache, &key, head).await,
        Err(_) => None,
    };
    let Some((bytes, origin)) = remote else {
        return not_found();
    };
    let Some(bytes) = REMOTE_LOGS.share(bytes) else {
        let message = "too many build logs are being read; try again later";
        return Failure::new(ErrorKind::Busy, message).into_text();
    };
    server.local.metrics.sent(origin).inc_by(bytes.len() as u64);
    respond(&cache, bytes, TEXT_TYPE, head)
}

/// A build trace with the cache's signature, if this node can sign and the cache has the output.
async fn signed_trace(
    server: &HttpServer,
    cache: &Arc<Cache>,
    key: &BlobKey,
    text: &[u8],
) -> Option<Bytes> {
    let trace = BuildTrace::parse(&key.text, text)?;
    let output = trace.output.clone();
    let signed = trace.sign(cache)?;
    let hash = *output.hash();
    let name = cache.name.clone();
    let read = move |store: &Store| store.path(&name, &hash);
    let resolver = &server.services.resolver;
    let published = match server.read("object", read).await.ok()? {
        Some(row) => row.info.path,
        None => resolver.published_path(cache, hash).await?.info.path,
    };
    (published == output).then_some(signed)
}

/// An object from the cluster, or else a build log or a realisation from an upstream. It is not stored.
async fn remote_blob(
    server: &HttpServer,
    cache: &Cache,
    key: &BlobKey,
    head: &Parts,
) -> Option<(Bytes, Origin)> {
    // A HEAD is only looked up locally, because `nix copy` uses it to find out what to upload.
    if head.method != Method::GET {
        return None;
    }
    let shared = server.services.as_shared_once_started(cache).await;
    if key.kind == BlobKind::DebugInfo {
        let (id, cluster) = shared?;
        let key = key.store_key();
        let link =
            blocking(move || debug_links::find_link(&cluster.context.view, id, &key)).await?;
        return Some((link, Origin::Peer));
    }
    if let Some((id, cluster)) = shared
        && let Some(blob) = cluster.context.find_blob(id, key.text.clone()).await
    {
        return Some((blob, Origin::Peer));
    }
    // Only a person waits for a log, but every content-addressed build waits for the lookup of its realisation.
    let time_limit = match key.kind {
        BlobKind::Log => LOG_TIME_MAX,
        _ => server.local.config.pull_through.deadline,
    };
    let upstreams = &server.services.resolver.upstreams;
    let fetch = upstreams.blob(cache, &key.text, key.len_max());
    let blob = timeout(time_limit, fetch).await.ok()??;
    key.check(&blob).ok()?;
    Some((blob, Origin::Upstream))
}

/// Reads each chunk only when the socket is ready for it. A failure breaks the connection.
fn respond_from_store(
    server: &Arc<HttpServer>,
    cache: &Cache,
    reader: ObjectReader,
    content_type: &'static str,
    head: &Parts,
) -> Response<Body> {
    let size = reader.size;
    server.local.metrics.sent(Origin::Local).inc_by(size);
    let tagged = (Bytes::new(), etag(&reader.digest.to_hex()[..32]));
    let content_type = HeaderValue::from_static(content_type);
    let mut response = revalidated_response(cache, content_type, tagged, &head.headers);
    if response.status() != StatusCode::OK {
        return response;
    }
    let local = Arc::clone(&server.local);
    let blocks = stream::try_unfold(reader, |reader| blocking(|| read_block(reader)))
        .inspect_err(move |error| local.record_read_error("object", error));
    *response.body_mut() = Body::from_axum(axum::body::Body::from_stream(blocks));
    response.headers_mut().insert(CONTENT_LENGTH, size.into());
    response
}

fn read_block(mut reader: ObjectReader) -> Result<Option<(Bytes, ObjectReader)>, StoreError> {
    Ok(reader.next_block()?.map(|block| (block, reader)))
}

fn respond(
    cache: &Cache,
    bytes: Bytes,
    content_type: &'static str,
    head: &Parts,
) -> Response<Body> {
    let etag = etag(&blake3::hash(&bytes).to_hex()[..32]);
    let content_type = HeaderValue::from_static(content_type);
    revalidated_response(cache, content_type, (bytes, etag), &head.headers)
}

/// Has room for two logs of the greatest length.
static REMOTE_LOGS: SharedLogs = SharedLogs::new(128 << 20);

const TEXT_TYPE: &str = "text/plain; charset=utf-8";
const JSON_TYPE: &str = "application/json";
const LOG_TIME_MAX: Duration = Duration::from_secs(60);
