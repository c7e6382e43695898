//! Serves the small objects of a cache: `nix-cache-info`, listings, pins and blobs. A *blob* is a build log, a debug
//! link, a realisation or a build trace.

use std::sync::Arc;
use std::time::Duration;

use attic_store::{Store, StoreError, StorePathHash};
use bytes::Bytes;
use hyper::header::HeaderValue;
use hyper::http::request::Parts;
use hyper::{Method, Response};
use tokio::time::timeout;

use crate::caches::Cache;
use crate::caches::build_trace::BuildTrace;
use crate::caches::debug_link::with_plain_archive;
use crate::cluster::paths::debug_links;
use crate::http::body::Body;
use crate::http::error::not_found;
use crate::http::headers::{etag, revalidated_response};
use crate::http::state::HttpServer;
use crate::http::target::{BlobKey, BlobKind};
use crate::metrics::Origin;
use crate::service::caches::pinning::published_path;
use crate::sys::task::blocking;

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
        Some(row) => store.listing(&row.info.nar_hash),
        None => Ok(None),
    };
    let found = server.read("object", read).await;
    let content_type = "application/json";
    respond_or_404(server, &cache, (found, Origin::Local), content_type, head)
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
        cluster.finder.sync.wait().await;
    }
    let owned = Arc::clone(&cache);
    let read = move |_: &Store| published_path(&services, &owned, &name);
    let Ok(Some(path)) = server.read("object", read).await else {
        return not_found();
    };
    let line = path.full(&cache.settings.store_dir) + "\n";
    respond(&cache, line.into(), "text/plain; charset=utf-8", head)
}

/// Serves a blob from the store or a remote source. A debug link is rewritten to name the uncompressed NAR, as
/// debuggers cannot read zstd. One that an older release stored under the bare `key.text` is served unchanged.
pub(crate) async fn blob(
    server: &Arc<HttpServer>,
    cache: Arc<Cache>,
    key: BlobKey,
    head: &Parts,
) -> Response<Body> {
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
    // A HEAD is only looked up locally, because `nix copy` uses it to find out what to upload.
    if matches!(found, Ok(None))
        && head.method == Method::GET
        && let Some((blob, from)) = remote_blob(server, &cache, &requested).await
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
    let content_type = match kind {
        BlobKind::Log => "text/plain; charset=utf-8",
        BlobKind::Realisation | BlobKind::BuildTrace | BlobKind::DebugInfo => "application/json",
    };
    respond_or_404(server, &cache, (found, origin), content_type, head)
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
async fn remote_blob(server: &HttpServer, cache: &Cache, key: &BlobKey) -> Option<(Bytes, Origin)> {
    let shared = server.services.as_shared_once_started(cache).await;
    if key.kind == BlobKind::DebugInfo {
        let (id, cluster) = shared?;
        let key = key.store_key();
        let link = blocking(move || debug_links::find_link(&cluster.view, id, &key)).await?;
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

fn respond_or_404(
    server: &HttpServer,
    cache: &Cache,
    (found, origin): (Result<Option<Bytes>, StoreError>, Origin),
    content_type: &'static str,
    head: &Parts,
) -> Response<Body> {
    let Ok(Some(bytes)) = found else {
        return not_found();
    };
    let metrics = &server.local.metrics;
    metrics.sent(origin).inc_by(bytes.len() as u64);
    respond(cache, bytes, content_type, head)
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

const LOG_TIME_MAX: Duration = Duration::from_secs(60);
