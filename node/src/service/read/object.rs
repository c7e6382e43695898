//! Finds the small objects of a cache: listings, pins and blobs. A *blob* is a build log, a debug link, a realisation
//! or a build trace.

use std::sync::Arc;
use std::time::Duration;

use attic_store::{ObjectReader, Store, StoreError, StorePath, StorePathHash};
use bytes::Bytes;
use tokio::time::timeout;

use crate::caches::Cache;
use crate::caches::blob::{BlobKey, BlobKind};
use crate::caches::build_trace::BuildTrace;
use crate::caches::debug_link::with_plain_archive;
use crate::cluster::paths::debug_links;
use crate::metrics::Origin;
use crate::service::Services;
use crate::service::caches::pinning::published_path;
use crate::sys::task::blocking;

/// Opens the listing of a path's NAR. A NAR that was just downloaded is stored first, to be found here.
pub(crate) async fn listing(
    services: &Services,
    cache: &Cache,
    hash: StorePathHash,
) -> Option<ObjectReader> {
    services.store_downloads_of([hash].into()).await;
    let name = cache.name.clone();
    let read = move |store: &Store| match store.path(&name, &hash)? {
        Some(row) => store.open_listing(&row.info.nar_hash),
        None => Ok(None),
    };
    services.local.read_store("object", read).await.ok()?
}

/// The path of a published pin.
pub(crate) async fn pin(
    services: &Arc<Services>,
    cache: &Arc<Cache>,
    name: String,
) -> Option<StorePath> {
    if cache.settings.shared_as.is_some()
        && let Some((_, cluster)) = services.as_shared_once_started(cache).await
    {
        // The node first catches up with the other members, or a machine that deploys at boot would get an old pin.
        cluster.member.finder.sync.wait().await;
    }
    let (reading, cache) = (Arc::clone(services), Arc::clone(cache));
    let read = move |_: &Store| published_path(&reading, &cache, &name);
    services.local.read_store("object", read).await.ok()?
}

pub(crate) enum FoundBlob {
    /// A build log, the only blob that is too long for each response to have a copy.
    Streamed(ObjectReader),
    Whole(Bytes, Origin),
}

/// Finds a blob in the store, or else at a source. A request without a body is only looked up locally, because
/// `nix copy` uses it to find out what to upload.
pub(crate) async fn blob(
    services: &Services,
    cache: &Arc<Cache>,
    key: &BlobKey,
    needs_body: bool,
) -> Option<FoundBlob> {
    let (owned, wanted) = (Arc::clone(cache), key.clone());
    let read = move |store: &Store| stored_blob(store, &owned, &wanted);
    let (mut text, origin) = match services.local.read_store("object", read).await.ok()? {
        Some(FoundBlob::Whole(text, origin)) => (text, origin),
        None if needs_body => remote_blob(services, cache, key).await?,
        streamed => return streamed,
    };
    // The cache signs only build traces that its own writers have sent.
    if key.kind == BlobKind::BuildTrace
        && origin != Origin::Upstream
        && let Some(signed) = signed_trace(services, cache, key, &text).await
    {
        text = signed;
    }
    Some(FoundBlob::Whole(text, origin))
}

/// A debug link is rewritten to name the uncompressed NAR, as debuggers cannot read zstd. One that an older release
/// stored under the bare `key.text` is served unchanged.
fn stored_blob(
    store: &Store,
    cache: &Cache,
    key: &BlobKey,
) -> Result<Option<FoundBlob>, StoreError> {
    if key.kind == BlobKind::Log {
        let log = store.open_blob(&cache.name, &key.store_key())?;
        return Ok(log.map(FoundBlob::Streamed));
    }
    let text = match (store.blob(&cache.name, &key.store_key())?, key.kind) {
        (Some(text), BlobKind::DebugInfo) => Some(with_plain_archive(store, cache, text)?),
        (None, BlobKind::DebugInfo) => store.blob(&cache.name, &key.text)?,
        (text, _) => text,
    };
    Ok(text.map(|text| FoundBlob::Whole(text, Origin::Local)))
}

/// A build trace with the cache's signature, if this node can sign and the cache has the output.
async fn signed_trace(
    services: &Services,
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
    let resolver = &services.resolver;
    let published = match services.local.read_store("object", read).await.ok()? {
        Some(row) => row.info.path,
        None => resolver.published_path(cache, hash).await?.info.path,
    };
    (published == output).then_some(signed)
}

/// An object from the cluster, or else a build log or a realisation from an upstream. It is not stored.
async fn remote_blob(services: &Services, cache: &Cache, key: &BlobKey) -> Option<(Bytes, Origin)> {
    let shared = services.as_shared_once_started(cache).await;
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
        _ => services.local.config.pull_through.deadline,
    };
    let upstreams = &services.resolver.upstreams;
    let fetch = upstreams.blob(cache, &key.text, key.len_max());
    let blob = timeout(time_limit, fetch).await.ok()??;
    key.check(&blob).ok()?;
    Some((blob, Origin::Upstream))
}

const LOG_TIME_MAX: Duration = Duration::from_secs(60);
