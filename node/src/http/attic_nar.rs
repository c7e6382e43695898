//! Serves NARs under the URLs of an attic server that this node has replaced, in the compression that attic used.
//!
//! Nix caches a narinfo for 30 days, including the NAR's URL and compression, so it still requests those URLs. A NAR in
//! xz or brotli is recompressed for each request, so its length is unknown and the download cannot resume.

use std::sync::Arc;

use attic_store::narinfo::Compression;
use attic_store::{NarHash, StorePathHash};
use hyper::http::request::Parts;
use hyper::{Method, Response};

use crate::caches::Cache;
use crate::caches::nar_file::{NarFileName, NarSuffix};
use crate::http::body::Body;
use crate::http::error::not_found;
use crate::http::headers::{NAR_TYPE, object_response};
use crate::http::nar;
use crate::http::recompress::recompressed_response;
use crate::http::state::HttpServer;
use crate::service::caches::attic_nars::find_stored;

/// Serves a path's NAR under attic's URL for it.
pub(super) async fn get_by_attic_url(
    server: &Arc<HttpServer>,
    cache: Arc<Cache>,
    path: StorePathHash,
    head: &Parts,
) -> Response<Body> {
    let Some((nar, compression)) = find_attic_nar(server, &cache, path).await else {
        return not_found();
    };
    let suffix = match compression {
        Compression::Xz | Compression::Br => {
            let response = match head.method {
                Method::HEAD => Some(object_response(&cache, NAR_TYPE, Body::empty())),
                _ => recompressed_response(server, &cache, nar, compression).await,
            };
            return response.unwrap_or_else(not_found);
        }
        Compression::None => NarSuffix::Plain,
        Compression::Zstd | Compression::Bzip2 | Compression::Gzip => NarSuffix::Zstd,
    };
    let hash = *nar.as_bytes();
    let file = NarFileName { hash, suffix };
    nar::get(server, cache, file, Some(path), head).await
}

/// Finds a path's NAR and how attic compressed it: as recorded by its import, or else zstd. A path that is
/// not stored here is looked up among those that other members have published in the cache.
async fn find_attic_nar(
    server: &HttpServer,
    cache: &Arc<Cache>,
    path: StorePathHash,
) -> Option<(NarHash, Compression)> {
    let name = cache.name.clone();
    let stored = server.read("nar", move |store| find_stored(store, &name, &path));
    if let Some(found) = stored.await.ok()? {
        return Some(found);
    }
    let remote = server.services.resolver.published_path(cache, path).await?;
    Some((remote.info.nar_hash, Compression::Zstd))
}
