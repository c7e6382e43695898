//! Serves `<hash>.narinfo`, the most frequent request.
//!
//! Rendered responses are cached in memory, under the cache's local id (`serial`) and the hash. A hit is served without
//! awaiting or parsing more than the target ([`from_memory`]). The slow path ([`get`]) gives the same response.

use std::sync::Arc;

use attic_store::narinfo::Compression;
use attic_store::{FileHash, NarInfo, PathInfo, StoreError, StorePathHash};
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, StatusCode};

use crate::caches::Cache;
use crate::caches::nar_file::{NarFileName, NarSuffix};
use crate::caches::narinfo_memory::RenderedNarinfo;
use crate::fetch::download::progress::ProgressClock;
use crate::fetch::download::spec::DownloadSpec;
use crate::fetch::resolve::request::SourceRequest;
use crate::fetch::resolve::{ClientLocation, Miss};
use crate::http::body::Body;
use crate::http::client::{NixRequest, client_location, supports_zstd};
use crate::http::error::{node_stops, not_found};
use crate::http::headers::revalidated_response;
use crate::http::hold::{accompany, prefers_no_wait};
use crate::http::state::HttpServer;
use crate::http::target::{CacheObject, RequestTarget};
use crate::http::{SocketKind, check_request};
use crate::metrics::{Origin, Route};
use crate::sys::clock::unix_now;

/// Fast path for a cached narinfo of a public cache; `None` otherwise.
pub(crate) fn from_memory<B>(
    server: &HttpServer,
    request: &Request<B>,
    socket: SocketKind,
) -> Option<Response<Body>> {
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return None;
    }
    let target = RequestTarget::parse(request.uri().path_and_query()?.as_str())?;
    let CacheObject::NarInfo(hash) = target.object? else {
        return None;
    };
    let headers = request.headers();
    if headers.contains_key(AUTHORIZATION)
        || !supports_zstd(headers)
        || check_request(server, socket, request).is_err()
    {
        return None;
    }
    let cache = server.local.caches.find(target.cache)?;
    if !cache.settings.public || server.is_guarded(&cache, headers) {
        return None;
    }
    let rendered = server.local.cached_narinfo(&(cache.serial, hash))?;
    let response = serve_hit(server, &cache, &hash, &rendered, headers);
    let status = response.status().as_u16();
    server.local.metrics.count_response(Route::Narinfo, status);
    Some(response)
}

/// Serves a narinfo from the local store, or else from a source. The request is held while the answer is "not yet".
pub(crate) async fn get(
    server: &Arc<HttpServer>,
    cache: Arc<Cache>,
    hash: StorePathHash,
    head: &Parts,
) -> Response<Body> {
    let request = SourceRequest {
        resolver: Arc::clone(&server.services.resolver),
        cache: Arc::clone(&cache),
        path: Some(hash),
        nar: None,
        clock: Arc::new(ProgressClock::started()),
    };
    let search = request.hold_narinfo(|| find(server, &cache, hash, head));
    let reason = match accompany(head, &request, search).await.flatten() {
        Some(Ok(response)) => return response,
        Some(Err(reason)) => reason,
        None => return node_stops(),
    };
    server.local.metrics.narinfo_misses.inc();
    server.record_miss(Route::Narinfo, &cache, Some(hash), reason);
    not_found()
}

async fn find(
    server: &Arc<HttpServer>,
    cache: &Arc<Cache>,
    hash: StorePathHash,
    head: &Parts,
) -> Result<Response<Body>, Miss> {
    let downloads = &server.services.resolver.downloads;
    let mark = downloads.generation();
    if let Some(response) = from_store(server, cache, hash, head).await {
        return Ok(response);
    }
    let miss = match from_source(server, cache, &hash, head).await {
        Ok(response) => return Ok(response),
        Err(miss) => miss,
    };
    // A finished download may reach the store after `mark`, and so have escaped both lookups. `keep_as` has the cache
    // and the path under which a download is stored.
    let has_path = |spec: &DownloadSpec| spec.keep_as.is_some_and(|(_, path)| path == hash);
    if downloads.may_be_stored_since(mark, has_path).await
        && let Some(response) = from_store(server, cache, hash, head).await
    {
        return Ok(response);
    }
    if prefers_no_wait(head) {
        return Err(Miss::Absent(miss.reason()));
    }
    Err(miss)
}

async fn from_store(
    server: &Arc<HttpServer>,
    cache: &Arc<Cache>,
    hash: StorePathHash,
    head: &Parts,
) -> Option<Response<Body>> {
    let is_zstd = supports_zstd(&head.headers);
    let key = (cache.serial, hash);
    let mut rendered = server.local.cached_narinfo(&key).filter(|_| is_zstd);
    if rendered.is_none() {
        let reading = Arc::clone(server);
        let cache = Arc::clone(cache);
        let read = server.read("narinfo", move |_| render(&reading, &cache, &hash, is_zstd));
        rendered = read.await.ok().flatten();
    }
    Some(serve_hit(server, cache, &hash, &*rendered?, &head.headers))
}

async fn from_source(
    server: &Arc<HttpServer>,
    cache: &Arc<Cache>,
    hash: &StorePathHash,
    head: &Parts,
) -> Result<Response<Body>, Miss> {
    let may_push = || server.rights(&head.headers, cache.name.as_str()).push;
    let location = match client_location(head) {
        // A client that may push counts as local, because `nix copy --to` skips a path whose narinfo it gets.
        ClientLocation::Remote if may_push() => ClientLocation::Local,
        location => location,
    };
    let resolver = &server.services.resolver;
    let path = resolver.resolve_path(cache, *hash, location).await?;
    if let Some(cluster) = server.services.cluster.get() {
        // The read delays the path's expiry, although this node does not store it.
        cluster.member.retention.record_read(cache, *hash);
    }
    let info = path.info.clone();
    let origin = path.origin;
    let nix = if head.method == Method::GET {
        NixRequest::from_head(head)
    } else {
        None
    };
    resolver.on_narinfo_served(cache, &path, client_location(head));
    // The node decodes the NAR to verify it, so a Nix on this machine need not do so again.
    let wants_zstd =
        supports_zstd(&head.headers) && !nix.as_ref().is_some_and(NixRequest::is_local);
    let narinfo = match path.nar.spec().file {
        // If either the members or a public cache may deliver, only the plain NAR suits both.
        Some(file)
            if wants_zstd
                && resolver
                    .sides(cache, &path, ClientLocation::Remote)
                    .await
                    .is_none() =>
        {
            zstd_narinfo(server, cache, info, file)
        }
        _ => plain_narinfo(info),
    };
    if let Some(session) = nix.and_then(|nix| nix.session(&server.services.fetch_ahead, cache)) {
        session.on_narinfo_served(cache, &path);
    }
    if origin == Origin::Upstream && may_push() {
        // The pusher will now skip this path, so the node has to fetch it from the upstream to store it.
        server.services.upstream_downloads.start(cache, path);
    }
    let rendered = RenderedNarinfo::new(narinfo.print(&cache.settings.store_dir));
    Ok(respond(server, cache, &rendered, &head.headers, origin))
}

/// Renders the narinfo of a stored path. Clients without zstd are rare, so their variant is not cached.
fn render(
    server: &HttpServer,
    cache: &Cache,
    hash: &StorePathHash,
    is_zstd: bool,
) -> Result<Option<Arc<RenderedNarinfo>>, StoreError> {
    let local = &server.local;
    let key = (cache.serial, *hash);
    // The epoch, a change counter, is taken first, so that `keep` discards the text if the path changes meanwhile.
    let epoch = local.narinfos.epoch(&key);
    let Some(row) = local.store.path(&cache.name, hash)? else {
        return Ok(None);
    };
    let Some(nar) = local.store.nar(&row.info.nar_hash)? else {
        return Ok(None);
    };
    let narinfo = if is_zstd {
        zstd_narinfo(server, cache, row.info, (nar.file_hash, nar.file_size))
    } else {
        plain_narinfo(row.info)
    };
    let rendered = Arc::new(RenderedNarinfo::new(
        narinfo.print(&cache.settings.store_dir),
    ));
    if is_zstd {
        local.narinfos.keep(key, Arc::clone(&rendered), epoch);
    }
    Ok(Some(rendered))
}

/// Builds the narinfo that offers the NAR in zstd, as it is stored: fewer bytes to send, and nothing to decompress.
fn zstd_narinfo(
    server: &HttpServer,
    cache: &Cache,
    info: PathInfo,
    (file_hash, file_size): (FileHash, u64),
) -> NarInfo {
    let file = NarFileName::canonical(&info.nar_hash);
    NarInfo {
        url: if server.services.resolver.needs_path_in_url(cache) {
            file.url_for(info.path.hash())
        } else {
            file.url()
        },
        compression: Compression::Zstd,
        file_hash: Some(file_hash),
        file_size: Some(file_size),
        info,
    }
}

fn plain_narinfo(info: PathInfo) -> NarInfo {
    let file = NarFileName {
        hash: *info.nar_hash.as_bytes(),
        suffix: NarSuffix::Plain,
    };
    NarInfo {
        url: file.url_for(info.path.hash()),
        compression: Compression::None,
        file_hash: Some(FileHash::from_bytes(*info.nar_hash.as_bytes())),
        file_size: Some(info.nar_size),
        info,
    }
}

fn serve_hit(
    server: &HttpServer,
    cache: &Cache,
    hash: &StorePathHash,
    rendered: &RenderedNarinfo,
    request: &HeaderMap,
) -> Response<Body> {
    let now = unix_now();
    // A touch updates the path's access time, which delays its expiry. It is written only once in a while.
    if rendered.try_claim_touch(now) {
        server.local.store.touch(&cache.name, hash, now);
    }
    respond(server, cache, rendered, request, Origin::Local)
}

fn respond(
    server: &HttpServer,
    cache: &Cache,
    rendered: &RenderedNarinfo,
    request: &HeaderMap,
    origin: Origin,
) -> Response<Body> {
    let metrics = &server.local.metrics;
    metrics.narinfo_hits(origin).inc();
    let tagged = (rendered.body.clone(), rendered.etag.clone());
    let response = revalidated_response(cache, NARINFO_TYPE, tagged, request);
    if response.status() == StatusCode::OK {
        metrics.sent(origin).inc_by(rendered.body.len() as u64);
    }
    response
}

const NARINFO_TYPE: HeaderValue = HeaderValue::from_static("text/x-nix-narinfo");
