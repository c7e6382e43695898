//! Small objects of a cache: `nix-cache-info`, listings, logs, build traces, debug information.

use std::sync::Arc;

use attic_store::{Store, StoreError, StorePathHash};
use bytes::Bytes;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, ETAG, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};

use crate::caches::Cache;
use crate::caches::nar_file::{NarFile, NarSuffix};
use crate::http::blob::{archive, with_archive};
use crate::http::body::Body;
use crate::http::error::not_found;
use crate::http::headers::{is_known, revalidated, show_visibility};
use crate::http::nar::named;
use crate::http::state::Server;
use crate::http::target::{BlobKey, BlobKind};
use crate::metrics::Source;
use crate::sys::task::blocking;

/// `nix-cache-info`.
pub(crate) fn cache_info(cache: &Cache, head: &Parts) -> Response<Body> {
    small(
        cache,
        cache.info_text.clone(),
        "text/x-nix-cache-info",
        head,
    )
}

/// `<hash>.ls`: the listing of a path's NAR. Dropping the future abandons the request.
pub(crate) async fn listing(
    server: &Arc<Server>,
    cache: Arc<Cache>,
    hash: StorePathHash,
    head: &Parts,
) -> Response<Body> {
    let (store, name) = (server.local.store.clone(), cache.name.clone());
    let read = move || match store.path(&name, &hash)? {
        Some(row) => store.listing(&row.info.nar_hash),
        None => Ok(None),
    };
    let found = blocking(read).await;
    found_or_not(server, &cache, found, "application/json", head)
}

/// A blob. Dropping the future abandons it.
pub(crate) async fn blob(
    server: &Arc<Server>,
    cache: Arc<Cache>,
    key: BlobKey,
    head: &Parts,
) -> Response<Body> {
    let (store, of, kind) = (server.local.store.clone(), Arc::clone(&cache), key.kind);
    let name = key.text.clone();
    let read = move || match (store.blob(&of.name, &key.stored())?, kind) {
        (Some(text), BlobKind::DebugInfo) => with_plain_archive(&store, &of, text).map(Some),
        (None, BlobKind::DebugInfo) => store.blob(&of.name, &key.text),
        (text, _) => Ok(text),
    };
    let mut found = blocking(read).await;
    // HEAD stays local: `nix copy` asks it to find out what to upload.
    if matches!(found, Ok(None))
        && head.method == Method::GET
        && kind != BlobKind::DebugInfo
        && let Some((id, mesh)) = cache
            .settings
            .shared_as
            .zip(server.services.mesh.started().await)
    {
        found = Ok(mesh.find_blob(id, name).await);
    }
    found_or_not(server, &cache, found, content_type(kind), head)
}

/// Points debug information at the plain NAR: dwarffs cannot read zstd, and nixseparatedebuginfod
/// reads only the first frame.
fn with_plain_archive(store: &Store, cache: &Cache, text: Bytes) -> Result<Bytes, StoreError> {
    let Some(archive) = archive(&text) else {
        return Ok(text);
    };
    let hash = match named(store, cache, &archive)? {
        Some(nar) => *nar.as_bytes(),
        // A canonical name contains the NAR hash, even if only peers have the NAR.
        None if archive.suffix == NarSuffix::Zstd
            && store
                .upload_name(&cache.name, &archive.to_string())?
                .is_none() =>
        {
            archive.hash
        }
        None => return Ok(text),
    };
    let suffix = NarSuffix::Plain;
    Ok(with_archive(&text, &NarFile { hash, suffix }).unwrap_or(text))
}

fn content_type(kind: BlobKind) -> &'static str {
    match kind {
        BlobKind::Log => "text/plain; charset=utf-8",
        BlobKind::Realisation | BlobKind::BuildTrace | BlobKind::DebugInfo => "application/json",
    }
}

fn found_or_not(
    server: &Server,
    cache: &Cache,
    found: Result<Option<Bytes>, StoreError>,
    content_type: &'static str,
    head: &Parts,
) -> Response<Body> {
    match found {
        Ok(Some(bytes)) => {
            server
                .local
                .metrics
                .sent(Source::Local)
                .inc_by(bytes.len() as u64);
            small(cache, bytes, content_type, head)
        }
        Ok(None) => not_found(),
        Err(error) => {
            server.local.read_failed("object", &error);
            not_found()
        }
    }
}

/// A whole object with its tag, or 304 when the client has it.
fn small(cache: &Cache, bytes: Bytes, content_type: &'static str, head: &Parts) -> Response<Body> {
    let digest = blake3::hash(&bytes).to_hex();
    let etag = HeaderValue::try_from(format!("\"{}\"", &digest[..32]))
        .expect("hexadecimal digits make a header value");
    let mut response = if is_known(&head.headers, etag.as_bytes()) {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        response
    } else {
        Response::new(Body::full(bytes))
    };
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(CACHE_CONTROL, revalidated(cache));
    headers.insert(ETAG, etag);
    show_visibility(headers, cache);
    response
}
