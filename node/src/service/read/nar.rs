//! Finds the file behind a NAR's URL: in the store, or else at a source (see [`crate::fetch::resolve`]).

use std::sync::Arc;

use attic_store::narinfo::Compression;
use attic_store::{FileHash, NarHash, Store, StoreError, StorePathHash};

use crate::api::diagnosis::MissReason;
use crate::caches::Cache;
use crate::caches::nar_file::{NarFileName, NarSuffix};
use crate::fetch::download::spec::{DownloadSpec, NarEncoding};
use crate::fetch::resolve::EarlyDownload;
use crate::metrics::Origin;
use crate::service::Services;
use crate::service::caches::attic_nars::find_stored;
use crate::sys::clock::unix_now;

/// Makes the response for each place that a NAR may come from.
pub(crate) trait NarSender {
    type Response;

    /// Credits `origin` in the statistics. `None` means that the stored copy is damaged.
    async fn serve_stored(
        &self,
        served: &ServedFile,
        encoding: NarEncoding,
        origin: Origin,
    ) -> Option<Self::Response>;

    async fn serve_recompressed(
        &self,
        served: &ServedFile,
        compression: Compression,
    ) -> Option<Self::Response>;

    async fn serve_from_source(
        &self,
        encoding: NarEncoding,
        prefetch: Option<EarlyDownload>,
    ) -> Result<Self::Response, MissReason>;
}

pub(crate) struct WantedNar<'a> {
    pub(crate) services: &'a Services,
    pub(crate) cache: &'a Arc<Cache>,
    pub(crate) file: NarFileName,
    pub(crate) needs_body: bool,
}

impl WantedNar<'_> {
    /// Serves the NAR from the store, or else from a source. A damaged local copy also falls back to a source.
    pub(crate) async fn serve<S: NarSender>(
        &self,
        sender: &S,
        mut prefetch: Option<EarlyDownload>,
    ) -> Result<S::Response, MissReason> {
        let downloads = &self.services.resolver.downloads;
        let before = downloads.generation();
        let served = match self.find_stored().await? {
            Some(served) => served,
            None => {
                let reason = match self.try_sources(sender, prefetch.take()).await {
                    Ok(response) => return Ok(response),
                    Err(reason) => reason,
                };
                // `generation` counts ended downloads. If one has ended since `before`, it may have stored this NAR.
                let nar = NarHash::from_bytes(self.file.hash);
                let is_this_nar = |spec: &DownloadSpec| spec.key.nar == nar;
                if !downloads.may_be_stored_since(before, is_this_nar).await {
                    return Err(reason);
                }
                self.find_stored().await?.ok_or(reason)?
            }
        };
        // A NAR that was prefetched for this client counts under its source in the statistics.
        let prefetched = prefetch.as_ref().map(|prefetch| &prefetch.download);
        let origin = prefetched.and_then(|download| download.origin());
        let origin = origin.unwrap_or(Origin::Local);
        match served.content {
            FileEncoding::Stored(encoding) => {
                match sender.serve_stored(&served, encoding, origin).await {
                    None => self.try_sources(sender, prefetch).await,
                    Some(response) => Ok(response),
                }
            }
            FileEncoding::Recompressed(compression) => {
                let response = sender.serve_recompressed(&served, compression).await;
                response.ok_or(MissReason::Undelivered)
            }
        }
    }

    /// Sources are asked only for the file names that this node's narinfos use.
    async fn try_sources<S: NarSender>(
        &self,
        sender: &S,
        prefetch: Option<EarlyDownload>,
    ) -> Result<S::Response, MissReason> {
        let encoding = match self.file.suffix {
            NarSuffix::Zstd => NarEncoding::Frames,
            NarSuffix::Plain => NarEncoding::Plain,
            NarSuffix::Xz | NarSuffix::Bzip2 | NarSuffix::Br => return Err(MissReason::Unknown),
        };
        sender.serve_from_source(encoding, prefetch).await
    }

    pub(crate) async fn find_stored(&self) -> Result<Option<ServedFile>, MissReason> {
        let cache = Arc::clone(self.cache);
        let (file, needs_body) = (self.file, self.needs_body);
        let served = self.services.local.read_store("nar", move |store| {
            let served = find_served_file(store, &cache, &file, needs_body)?;
            if let Some(served) = &served {
                // This use delays the path's expiry. Narinfo requests would not do, as Nix caches those for 30 days.
                store.touch_nar(&cache.name, &served.nar_hash, unix_now())?;
            }
            Ok(served)
        });
        served.await.map_err(|_| MissReason::Undelivered)
    }
}

/// The file that a NAR's URL resolves to.
pub(crate) struct ServedFile {
    pub(crate) nar_hash: NarHash,
    content: FileEncoding,
    pub(crate) len: u64,
    /// The hash of the file, as its entity tag.
    pub(crate) tag: String,
}

#[derive(Clone, Copy)]
enum FileEncoding {
    /// The bytes come from the store as they are.
    Stored(NarEncoding),
    /// The NAR was uploaded in a compression that the store does not keep, so it is recompressed for each request.
    Recompressed(Compression),
}

/// Looks up a NAR by its hash, or else by the file name under which a client such as `nix copy` has uploaded it. Until
/// a path in the cache references it, an upload is visible to `HEAD` but cannot be read.
fn find_served_file(
    store: &Store,
    cache: &Cache,
    file: &NarFileName,
    needs_body: bool,
) -> Result<Option<ServedFile>, StoreError> {
    let nar_hash = NarHash::from_bytes(file.hash);
    // Storage is shared by all caches, so knowing a hash must not grant access.
    if let Some(row) = store.nar(&nar_hash)?
        && store.exposes_nar(&cache.name, &nar_hash)?
    {
        match file.suffix {
            NarSuffix::Zstd => {
                return Ok(Some(frames_file(nar_hash, row.file_size, &row.file_hash)));
            }
            NarSuffix::Plain => return Ok(Some(plain_file(nar_hash, row.nar_size))),
            NarSuffix::Xz | NarSuffix::Bzip2 | NarSuffix::Br => {}
        }
    }
    let Some(upload) = store.visible_upload(&cache.name, &file.to_string())? else {
        return Ok(None);
    };
    if needs_body && !store.exposes_nar(&cache.name, &upload.nar_hash)? {
        return Ok(None);
    }
    let Some(row) = store.nar(&upload.nar_hash)? else {
        return Ok(None);
    };
    let recompressed = |compression| ServedFile {
        nar_hash: upload.nar_hash,
        content: FileEncoding::Recompressed(compression),
        len: upload.body_len,
        tag: upload.body_hash.nix32(),
    };
    Ok(Some(match file.suffix {
        NarSuffix::Zstd => frames_file(upload.nar_hash, row.file_size, &row.file_hash),
        // An upload under the plain name whose length differs from the NAR's was compressed with gzip.
        NarSuffix::Plain if upload.body_len != row.nar_size => recompressed(Compression::Gzip),
        NarSuffix::Plain => plain_file(upload.nar_hash, row.nar_size),
        NarSuffix::Xz => recompressed(Compression::Xz),
        NarSuffix::Bzip2 => recompressed(Compression::Bzip2),
        NarSuffix::Br => recompressed(Compression::Br),
    }))
}

pub(crate) fn frames_file(nar_hash: NarHash, len: u64, file_hash: &FileHash) -> ServedFile {
    ServedFile {
        nar_hash,
        content: FileEncoding::Stored(NarEncoding::Frames),
        len,
        tag: file_hash.nix32(),
    }
}

pub(crate) fn plain_file(nar_hash: NarHash, len: u64) -> ServedFile {
    ServedFile {
        nar_hash,
        content: FileEncoding::Stored(NarEncoding::Plain),
        len,
        tag: nar_hash.nix32(),
    }
}

/// Finds a path's NAR and how attic compressed it: as recorded by its import, or else zstd. A path that is
/// not stored here is looked up among those that other members have published in the cache.
pub(crate) async fn find_attic_nar(
    services: &Services,
    cache: &Arc<Cache>,
    path: StorePathHash,
) -> Option<(NarHash, Compression)> {
    let name = cache.name.clone();
    let stored = services
        .local
        .read_store("nar", move |store| find_stored(store, &name, &path));
    if let Some(found) = stored.await.ok()? {
        return Some(found);
    }
    let remote = services.resolver.published_path(cache, path).await?;
    Some((remote.info.nar_hash, Compression::Zstd))
}
