//! Finds a path's narinfo: in memory, then in the store, then at a source.

use std::sync::Arc;

use attic_store::narinfo::Compression;
use attic_store::{FileHash, NarInfo, PathInfo, StoreError, StorePathHash};

use crate::caches::Cache;
use crate::caches::nar_file::{NarFileName, NarSuffix};
use crate::caches::narinfo_memory::RenderedNarinfo;
use crate::fetch::ahead::PrefetchSession;
use crate::fetch::download::spec::DownloadSpec;
use crate::fetch::resolve::{ClientLocation, Miss};
use crate::metrics::Origin;
use crate::service::Services;
use crate::sys::clock::unix_now;

/// The client that asks for a narinfo. Each fact is computed only if the answer depends on it.
pub(crate) trait NarinfoReader: Sync {
    fn supports_zstd(&self) -> bool;
    fn location(&self) -> ClientLocation;
    fn may_push(&self) -> bool;
    /// Whether it waits for an outage to end.
    fn may_wait(&self) -> bool;
    /// Whether it is this machine's Nix, about to substitute the path.
    fn is_local_nix(&self) -> bool;
    fn prefetch_session(&self) -> Option<Arc<PrefetchSession>>;
}

pub(crate) async fn find(
    services: &Arc<Services>,
    cache: &Arc<Cache>,
    hash: StorePathHash,
    reader: &impl NarinfoReader,
) -> Result<(Arc<RenderedNarinfo>, Origin), Miss> {
    let downloads = &services.resolver.downloads;
    let mark = downloads.generation();
    let is_zstd = reader.supports_zstd();
    if let Some(stored) = from_store(services, cache, hash, is_zstd).await {
        return Ok((stored, Origin::Local));
    }
    let miss = match from_source(services, cache, hash, reader).await {
        Ok(found) => return Ok(found),
        Err(miss) => miss,
    };
    // A finished download may reach the store after `mark`, and so have escaped both lookups.
    if downloads.may_be_stored_since(mark, is_kept_as(hash)).await
        && let Some(stored) = from_store(services, cache, hash, is_zstd).await
    {
        return Ok((stored, Origin::Local));
    }
    if !reader.may_wait() {
        return Err(Miss::Absent(miss.reason()));
    }
    Err(miss)
}

/// Whether [`find`] would report an unknown path, as far as memory alone can tell. The store is checked last, since a
/// path moves there from its source by way of a download.
pub(crate) fn is_unknown(services: &Services, cache: &Cache, hash: StorePathHash) -> bool {
    let resolver = &services.resolver;
    !resolver.may_know(cache, &hash)
        && !resolver.downloads.has_unstored(is_kept_as(hash))
        && !services.local.store.may_have_path(&cache.name, &hash)
}

/// Selects the downloads that are to be stored as this path.
fn is_kept_as(hash: StorePathHash) -> impl Fn(&DownloadSpec) -> bool {
    move |spec| spec.keep_as.is_some_and(|(_, path)| path == hash)
}

/// The narinfo of a stored path for a client with zstd, if it was rendered before.
pub(crate) fn from_memory(
    services: &Services,
    cache: &Cache,
    hash: StorePathHash,
) -> Option<Arc<RenderedNarinfo>> {
    let rendered = services.local.cached_narinfo(&(cache.serial, hash))?;
    touch(services, cache, &hash, &rendered);
    Some(rendered)
}

async fn from_store(
    services: &Arc<Services>,
    cache: &Arc<Cache>,
    hash: StorePathHash,
    is_zstd: bool,
) -> Option<Arc<RenderedNarinfo>> {
    if is_zstd && let Some(rendered) = from_memory(services, cache, hash) {
        return Some(rendered);
    }
    if !services.local.store.may_have_path(&cache.name, &hash) {
        return None;
    }
    let (reading, owned) = (Arc::clone(services), Arc::clone(cache));
    let read = services
        .local
        .read_store("narinfo", move |_| render(&reading, &owned, &hash, is_zstd));
    let rendered = read.await.ok()??;
    touch(services, cache, &hash, &rendered);
    Some(rendered)
}

/// Updates the path's access time, which delays its expiry. It is written only once in a while.
fn touch(services: &Services, cache: &Cache, hash: &StorePathHash, rendered: &RenderedNarinfo) {
    let now = unix_now();
    if rendered.try_claim_touch(now) {
        services.local.store.touch(&cache.name, hash, now);
    }
}

async fn from_source(
    services: &Services,
    cache: &Arc<Cache>,
    hash: StorePathHash,
    reader: &impl NarinfoReader,
) -> Result<(Arc<RenderedNarinfo>, Origin), Miss> {
    let location = match reader.location() {
        // A client that may push counts as local, because `nix copy --to` skips a path whose narinfo it gets.
        ClientLocation::Remote if reader.may_push() => ClientLocation::Local,
        location => location,
    };
    let resolver = &services.resolver;
    let path = resolver.resolve_path(cache, hash, location).await?;
    if let Some(cluster) = services.cluster.get() {
        // The read delays the path's expiry, although this node does not store it.
        cluster.member.retention.record_read(cache, hash);
    }
    let info = path.info.clone();
    let origin = path.origin;
    resolver.on_narinfo_served(cache, &path, reader.location());
    // The node decodes the NAR to verify it, so a Nix on this machine need not do so again.
    let wants_zstd = reader.supports_zstd() && !reader.is_local_nix();
    let narinfo = match path.nar.spec().file {
        // If either the members or a public cache may deliver, only the plain NAR suits both.
        Some(file)
            if wants_zstd
                && resolver
                    .sides(cache, &path, ClientLocation::Remote)
                    .await
                    .is_none() =>
        {
            zstd_narinfo(services, cache, info, file)
        }
        _ => plain_narinfo(info),
    };
    if let Some(session) = reader.prefetch_session() {
        session.on_narinfo_served(cache, &path);
    }
    if origin == Origin::Upstream && reader.may_push() {
        // The pusher will now skip this path, so the node has to fetch it from the upstream to store it.
        services.upstream_downloads.start(cache, path);
    }
    let rendered = RenderedNarinfo::new(narinfo.print(&cache.settings.store_dir));
    Ok((Arc::new(rendered), origin))
}

/// Renders the narinfo of a stored path. Clients without zstd are rare, so their variant is not cached.
fn render(
    services: &Services,
    cache: &Cache,
    hash: &StorePathHash,
    is_zstd: bool,
) -> Result<Option<Arc<RenderedNarinfo>>, StoreError> {
    let local = &services.local;
    let key = (cache.serial, *hash);
    // The epoch, a change counter, is taken first, so that `keep` discards the text if the path changes meanwhile.
    let epoch = local.narinfos.epoch(&key);
    let Some(row) = local.store.path(&cache.name, hash)? else {
        local.store.note_miss()?;
        return Ok(None);
    };
    let Some(nar) = local.store.nar(&row.info.nar_hash)? else {
        return Ok(None);
    };
    let narinfo = if is_zstd {
        zstd_narinfo(services, cache, row.info, (nar.file_hash, nar.file_size))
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
    services: &Services,
    cache: &Cache,
    info: PathInfo,
    (file_hash, file_size): (FileHash, u64),
) -> NarInfo {
    let file = NarFileName::canonical(&info.nar_hash);
    NarInfo {
        url: if services.resolver.needs_path_in_url(cache) {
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
