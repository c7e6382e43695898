//! Serves the small objects of a cache: `nix-cache-info`, listings, pins and [blobs](crate::service::read::object).

use std::sync::Arc;

use attic_store::{ObjectReader, StoreError, StorePathHash};
use bytes::Bytes;
use futures::{TryStreamExt, stream};
use hyper::header::{CONTENT_LENGTH, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};

use crate::api::ErrorKind;
use crate::api::failure::Failure;
use crate::caches::Cache;
use crate::caches::blob::{BlobKey, BlobKind};
use crate::http::body::Body;
use crate::http::error::not_found;
use crate::http::headers::{etag, revalidated_response};
use crate::http::object::shared_logs::SharedLogs;
use crate::http::state::HttpServer;
use crate::metrics::Origin;
use crate::service::read::object::{self, FoundBlob};
use crate::sys::task::blocking;

mod shared_logs;

pub(crate) fn cache_info(cache: &Cache, head: &Parts) -> Response<Body> {
    let text = cache.info_text.clone();
    respond(cache, text, "text/x-nix-cache-info", head)
}

/// `<hash>.ls`: the files of a path.
pub(crate) async fn listing(
    server: &Arc<HttpServer>,
    cache: Arc<Cache>,
    hash: StorePathHash,
    head: &Parts,
) -> Response<Body> {
    match object::listing(&server.services, &cache, hash).await {
        Some(reader) => respond_from_store(server, &cache, reader, JSON_TYPE, head),
        None => not_found(),
    }
}

/// `pins/<name>`: the store path of a published pin, as one line.
pub(crate) async fn pin(
    server: &HttpServer,
    cache: Arc<Cache>,
    name: String,
    head: &Parts,
) -> Response<Body> {
    let Some(path) = object::pin(&server.services, &cache, name).await else {
        return not_found();
    };
    let line = path.full(&cache.settings.store_dir) + "\n";
    respond(&cache, line.into(), TEXT_TYPE, head)
}

pub(crate) async fn blob(
    server: &Arc<HttpServer>,
    cache: Arc<Cache>,
    key: BlobKey,
    head: &Parts,
) -> Response<Body> {
    let is_log = key.kind == BlobKind::Log;
    let content_type = if is_log { TEXT_TYPE } else { JSON_TYPE };
    let needs_body = head.method == Method::GET;
    let (mut bytes, origin) = match object::blob(&server.services, &cache, &key, needs_body).await {
        Some(FoundBlob::Whole(bytes, origin)) => (bytes, origin),
        Some(FoundBlob::Streamed(reader)) => {
            return respond_from_store(server, &cache, reader, content_type, head);
        }
        None => return not_found(),
    };
    if is_log {
        let Some(shared) = REMOTE_LOGS.share(bytes) else {
            let message = "too many build logs are being read; try again later";
            return Failure::new(ErrorKind::Busy, message).into_text();
        };
        bytes = shared;
    }
    server.local.metrics.sent(origin).inc_by(bytes.len() as u64);
    respond(&cache, bytes, content_type, head)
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
