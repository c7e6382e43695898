//! Serves NARs under the URLs of an attic server that this node has replaced, in the compression that attic used.
//!
//! Nix caches a narinfo for 30 days, including the NAR's URL and compression, so it still requests those URLs. A NAR in
//! xz or brotli is recompressed for each request, so its length is unknown and the download cannot resume.

use std::sync::Arc;

use attic_store::narinfo::Compression;
use attic_store::record::UploadName;
use attic_store::{FileHash, NarHash, StorePathHash};
use axum::extract::{Path, Request};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};

use crate::api::AtticNarCompressions;
use crate::api::failure::Failure;
use crate::caches::Cache;
use crate::caches::nar_file::{NarFileName, NarSuffix};
use crate::http::body::Body;
use crate::http::error::not_found;
use crate::http::headers::{NAR_TYPE, object_response};
use crate::http::nar::{self, NarTarget};
use crate::http::recompress::recompressed_response;
use crate::http::request::AppState;
use crate::http::state::HttpServer;
use crate::service::errors::{no_such_cache, try_blocking};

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
    let path = Some(path);
    let file = NarFileName { hash, suffix };
    nar::get(server, cache, NarTarget { file, path }, head).await
}

/// Finds a path's NAR and how attic compressed it: as recorded by [`record_attic_nars`], or else zstd. A path that is
/// not stored here is looked up among those that other members have published in the cache.
async fn find_attic_nar(
    server: &HttpServer,
    cache: &Arc<Cache>,
    path: StorePathHash,
) -> Option<(NarHash, Compression)> {
    let name = cache.name.clone();
    let stored = server.read("nar", move |store| {
        for compression in ATTIC_COMPRESSIONS {
            let file = attic_upload_name(&path, compression);
            if let Some(upload) = store.visible_upload(&name, &file)? {
                return Ok(Some((upload.nar_hash, compression)));
            }
        }
        let row = store.path(&name, &path)?;
        Ok(row.map(|row| (row.info.nar_hash, Compression::Zstd)))
    });
    if let Some(found) = stored.await.ok()? {
        return Some(found);
    }
    let remote = server.services.resolver.published_path(cache, path).await?;
    Some((remote.info.nar_hash, Compression::Zstd))
}

/// The store maps the file names of uploads to NARs, and this made-up name records an imported NAR's compression there.
fn attic_upload_name(path: &StorePathHash, compression: Compression) -> String {
    format!("{path}.nar as {compression}")
}

/// Attic's compressions other than zstd.
const ATTIC_COMPRESSIONS: [Compression; 3] = [Compression::None, Compression::Xz, Compression::Br];

/// Records the compression in which attic served each imported path. Skips paths that are not in the cache.
pub(super) async fn record_attic_nars(
    server: AppState,
    name: Path<String>,
    request: Request,
) -> Result<StatusCode, Failure> {
    let nars: AtticNarCompressions = server.read_json_within(request, NARS_LEN_MAX).await?;
    let cache = server.cache(&name)?;
    let record = move || -> Result<(), Failure> {
        let mut names = Vec::new();
        for (path, compression) in &nars.compressions {
            let Some(row) = server.local.store.path(&cache.name, path)? else {
                continue;
            };
            if !ATTIC_COMPRESSIONS.contains(compression) {
                continue;
            }
            let nar_hash = row.info.nar_hash;
            names.push(UploadName {
                cache: cache.name.clone(),
                file: attic_upload_name(path, *compression),
                nar_hash,
                // Placeholders: attic's original file is never requested.
                body_hash: FileHash::from_bytes(*nar_hash.as_bytes()),
                body_len: row.info.nar_size,
            });
        }
        let record = || server.local.store.set_upload_names(names);
        let recorded = cache.lifecycle.while_alive(record);
        Ok(recorded.ok_or_else(no_such_cache)??)
    };
    try_blocking(record).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// This request size is enough for a hundred thousand paths.
const NARS_LEN_MAX: u64 = 8 << 20;
