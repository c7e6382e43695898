//! `<hash>.narinfo`, the most frequent request.
//!
//! Rendered responses are cached in memory. A hit is served without awaiting, allocating a task or
//! parsing more than the target ([`remembered`]). Other requests take the slow path ([`get`]),
//! which gives the same response.

use std::sync::Arc;

use attic_store::narinfo::Compression;
use attic_store::record::PathRow;
use attic_store::{FileHash, NarInfo, PathInfo, StoreError, StorePathHash};
use hyper::header::{
    AUTHORIZATION, CACHE_CONTROL, CONTENT_TYPE, ETAG, HeaderMap, HeaderValue, USER_AGENT,
};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, StatusCode};

use crate::caches::Cache;
use crate::caches::nar_file::{NarFile, NarSuffix};
use crate::caches::narinfo_memory::Rendered;
use crate::http::body::Body;
use crate::http::error::not_found;
use crate::http::headers::{is_known, revalidated, show_visibility};
use crate::http::request::caller;
use crate::http::state::Server;
use crate::http::target::{Object, Target};
use crate::http::{Socket, check_request};
use crate::metrics::{Route, Source};
use crate::service::fetch::{is_held_elsewhere, keep};
use crate::service::lookup::{Located, locate};
use crate::sys::clock::unix_now;
use crate::sys::task::blocking;

/// Fast path for a cached narinfo of a public cache; `None` otherwise.
pub(crate) fn remembered<B>(
    server: &Server,
    request: &Request<B>,
    socket: Socket,
) -> Option<Response<Body>> {
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return None;
    }
    let target = Target::parse(request.uri().path_and_query()?.as_str())?;
    let Object::NarInfo(hash) = target.object? else {
        return None;
    };
    let headers = request.headers();
    if headers.contains_key(AUTHORIZATION)
        || !reads_zstd(headers)
        || check_request(server, socket, request).is_err()
    {
        return None;
    }
    let cache = server
        .local
        .caches
        .find(target.cache)
        .filter(|cache| cache.settings.public)?;
    let rendered = server.local.remembered(&(cache.id, hash))?;
    let response = found(server, &cache, &hash, &rendered, headers);
    server
        .local
        .metrics
        .answered(Route::Narinfo, response.status().as_u16());
    Some(response)
}

/// Serves from the store and caches the response. Dropping the future abandons the request.
pub(crate) async fn get(
    server: &Arc<Server>,
    cache: Arc<Cache>,
    hash: StorePathHash,
    head: &Parts,
) -> Response<Body> {
    let key = (cache.id, hash);
    let rendered = match server.local.remembered(&key) {
        _ if !reads_zstd(&head.headers) => {
            let (server, cache) = (Arc::clone(server), Arc::clone(&cache));
            blocking(move || render_plain(&server, &cache, &hash)).await
        }
        Some(rendered) => Ok(Some(rendered)),
        None => {
            let (server, cache) = (Arc::clone(server), Arc::clone(&cache));
            blocking(move || render_and_keep(&server, &cache, &hash)).await
        }
    };
    match rendered {
        Ok(Some(rendered)) => found(server, &cache, &hash, &rendered, &head.headers),
        Ok(None) => elsewhere(server, &cache, &hash, head).await,
        Err(error) => {
            server.local.read_failed("narinfo", &error);
            elsewhere(server, &cache, &hash, head).await
        }
    }
}

/// Serves a narinfo from a connected source in the cluster, or from an upstream.
///
/// The cluster is queried first, to avoid downloading over the internet a path that a peer has. If
/// it is slow, upstreams are queried in parallel.
async fn elsewhere(
    server: &Arc<Server>,
    cache: &Arc<Cache>,
    hash: &StorePathHash,
    head: &Parts,
) -> Response<Body> {
    let (narinfo, source) = match locate(&server.services, cache, *hash).await {
        Some(Located::Cluster(record)) => {
            let transport = offered(&record.file_hash, record.file_size);
            let source = match is_held_elsewhere(&server.services, cache, &record.info.nar_hash) {
                true => Source::Peer,
                false => Source::S3,
            };
            let info = match server.services.mesh.get() {
                Some(mesh) => mesh.vouched(cache, &record).await,
                None => record.info.clone(),
            };
            let narinfo = match reads_zstd(&head.headers) {
                true => narinfo_of(server, cache, info, transport),
                false => plain_narinfo(info),
            };
            (narinfo, source)
        }
        Some(Located::Sample(info)) => (plain_narinfo(*info), Source::Local),
        Some(Located::NixStore(info)) => (plain_narinfo(*info), Source::NixStore),
        Some(Located::Upstream(found)) => {
            let narinfo = plain_narinfo(found.info.clone());
            if may_push(server, cache, &head.headers) {
                keep(&server.services, cache, found);
            }
            (narinfo, Source::Upstream)
        }
        None => {
            server.local.metrics.narinfo_misses.inc();
            return not_found();
        }
    };
    let rendered = Rendered::new(narinfo.print(&cache.settings.store_dir));
    server.local.metrics.narinfo_hits(source).inc();
    answered(server, cache, &rendered, &head.headers, source)
}

fn may_push(server: &Server, cache: &Cache, headers: &HeaderMap) -> bool {
    headers.contains_key(AUTHORIZATION)
        && server
            .services
            .rights(&caller(server, headers), cache.name.as_str())
            .push
}

fn render_and_keep(
    server: &Server,
    cache: &Cache,
    hash: &StorePathHash,
) -> Result<Option<Arc<Rendered>>, StoreError> {
    let key = (cache.id, *hash);
    let epoch = server.local.narinfos.epoch(&key);
    let Some(row) = server.local.store.path(&cache.name, hash)? else {
        return Ok(None);
    };
    let Some(rendered) = render(server, cache, row)? else {
        return Ok(None);
    };
    let rendered = Arc::new(rendered);
    server
        .local
        .narinfos
        .keep(key, Arc::clone(&rendered), epoch);
    Ok(Some(rendered))
}

/// The narinfo for a client without zstd support. Not cached, as these clients are rare.
fn render_plain(
    server: &Server,
    cache: &Cache,
    hash: &StorePathHash,
) -> Result<Option<Arc<Rendered>>, StoreError> {
    let Some(row) = server.local.store.path(&cache.name, hash)? else {
        return Ok(None);
    };
    if server.local.store.nar(&row.info.nar_hash)?.is_none() {
        return Ok(None);
    }
    let text = plain_narinfo(row.info).print(&cache.settings.store_dir);
    Ok(Some(Arc::new(Rendered::new(text))))
}

/// Whether the client supports zstd, going by its `User-Agent`. Nix does since 2.4.
fn reads_zstd(headers: &HeaderMap) -> bool {
    let agent = headers
        .get(USER_AGENT)
        .and_then(|agent| agent.to_str().ok());
    let version = agent.and_then(|agent| agent.split("Nix/").nth(1));
    let Some((major, rest)) = version.and_then(|version| version.split_once('.')) else {
        return true;
    };
    let minor = rest.split(|digit: char| !digit.is_ascii_digit()).next();
    let number = |text: &str| text.parse::<u32>().ok();
    let version = number(major).zip(minor.and_then(number));
    version.is_none_or(|version| version >= (2, 4))
}

/// The narinfo of a row; `None` when its NAR is not here.
fn render(server: &Server, cache: &Cache, row: PathRow) -> Result<Option<Rendered>, StoreError> {
    let Some(nar) = server.local.store.nar(&row.info.nar_hash)? else {
        return Ok(None);
    };
    let transport = offered(&nar.file_hash, nar.file_size);
    let narinfo = narinfo_of(server, cache, row.info, transport);
    Ok(Some(Rendered::new(
        narinfo.print(&cache.settings.store_dir),
    )))
}

fn narinfo_of(server: &Server, cache: &Cache, info: PathInfo, transport: Transport) -> NarInfo {
    let file = NarFile::canonical(&info.nar_hash);
    NarInfo {
        url: match server.services.upstreams.are_asked_for(cache) {
            true => file.url_for(info.path.hash()),
            false => file.url(),
        },
        compression: transport.compression,
        file_hash: Some(transport.file_hash),
        file_size: Some(transport.file_size),
        info,
    }
}

/// The narinfo that offers the plain NAR: the frames are not known yet, or the client cannot read them.
fn plain_narinfo(info: PathInfo) -> NarInfo {
    let file = NarFile {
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

/// The form in which a narinfo offers its NAR.
struct Transport {
    compression: Compression,
    file_hash: FileHash,
    file_size: u64,
}

/// Always the stored frames: fewer bytes through the socket, and nothing to decompress here.
fn offered(file_hash: &FileHash, file_size: u64) -> Transport {
    Transport {
        compression: Compression::Zstd,
        file_hash: *file_hash,
        file_size,
    }
}

fn found(
    server: &Server,
    cache: &Cache,
    hash: &StorePathHash,
    rendered: &Rendered,
    request: &HeaderMap,
) -> Response<Body> {
    let now = unix_now();
    if rendered.due_for_touch(now) {
        server.local.store.touch(&cache.name, hash, now);
    }
    server.local.metrics.narinfo_hits(Source::Local).inc();
    answered(server, cache, rendered, request, Source::Local)
}

fn answered(
    server: &Server,
    cache: &Cache,
    rendered: &Rendered,
    request: &HeaderMap,
    source: Source,
) -> Response<Body> {
    let mut response = if is_known(request, rendered.etag.as_bytes()) {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        response
    } else {
        server
            .local
            .metrics
            .sent(source)
            .inc_by(rendered.body.len() as u64);
        Response::new(Body::full(rendered.body.clone()))
    };
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/x-nix-narinfo"));
    headers.insert(CACHE_CONTROL, revalidated(cache));
    headers.insert(ETAG, rendered.etag.clone());
    show_visibility(headers, cache);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nix_before_2_4_reads_no_zstd() {
        let rows = [
            ("curl/7.71.1 Nix/2.3.16", false),
            ("curl/7.52.1 Nix/1.11.16", false),
            ("curl/7.79.1 Nix/2.4pre20210601_5985b8b", true),
            ("curl/7.88.1 Nix/2.8.0", true),
            ("curl/8.4.0 Nix/2.18.1", true),
            ("curl/8.9.1 Lix/2.91.0", true),
            ("curl/8.0 Nix/", true),
            ("Mozilla/5.0", true),
            ("", true),
        ];
        for (agent, wanted) in rows {
            let mut headers = HeaderMap::new();
            headers.insert(USER_AGENT, HeaderValue::from_static(agent));
            assert_eq!(reads_zstd(&headers), wanted, "{agent}");
        }
        assert!(reads_zstd(&HeaderMap::new()));
    }
}
