//! Serves NARs under the URLs of an attic server that this node has replaced, in the compression that attic used.
//!
//! Nix caches a narinfo for 30 days, including the NAR's URL and compression, so it still requests those URLs. A NAR in
//! xz or brotli is recompressed for each request, so its length is unknown and the download cannot resume.

use std::sync::Arc;

use attic_store::StorePathHash;
use attic_store::narinfo::Compression;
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
use crate::service::read::nar::find_attic_nar;

/// Serves a path's NAR under attic's URL for it.
pub(super) async fn get_by_attic_url(
    server: &Arc<HttpServer>,
    cache: Arc<Cache>,
    path: StorePathHash,
    head: &Parts,
) -> Response<Body> {
    let Some((nar, compression)) = find_attic_nar(&server.services, &cache, path).await else {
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
