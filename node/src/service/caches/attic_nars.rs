//! Remembers the compression in which an attic server served each imported path. All functions block on the disk.

use attic_store::narinfo::Compression;
use attic_store::record::UploadName;
use attic_store::{CacheName, FileHash, NarHash, Store, StoreError, StorePathHash};

use crate::api::AtticNarCompressions;
use crate::api::failure::Failure;
use crate::caches::Cache;
use crate::service::errors::no_such_cache;

/// Skips paths that are not in the cache.
pub(crate) fn record_compressions(
    store: &Store,
    cache: &Cache,
    nars: &AtticNarCompressions,
) -> Result<(), Failure> {
    let mut names = Vec::new();
    for (path, compression) in &nars.compressions {
        let Some(row) = store.path(&cache.name, path)? else {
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
    let recorded = cache
        .lifecycle
        .while_alive(|| store.set_upload_names(names));
    Ok(recorded.ok_or_else(no_such_cache)??)
}

/// Finds a stored path's NAR and its recorded compression, which is zstd by default.
pub(crate) fn find_stored(
    store: &Store,
    cache: &CacheName,
    path: &StorePathHash,
) -> Result<Option<(NarHash, Compression)>, StoreError> {
    for compression in ATTIC_COMPRESSIONS {
        let file = attic_upload_name(path, compression);
        if let Some(upload) = store.visible_upload(cache, &file)? {
            return Ok(Some((upload.nar_hash, compression)));
        }
    }
    let row = store.path(cache, path)?;
    Ok(row.map(|row| (row.info.nar_hash, Compression::Zstd)))
}

/// The store maps the file names of uploads to NARs, and this made-up name records an imported NAR's compression there.
fn attic_upload_name(path: &StorePathHash, compression: Compression) -> String {
    format!("{path}.nar as {compression}")
}

/// Attic's compressions other than zstd.
const ATTIC_COMPRESSIONS: [Compression; 3] = [Compression::None, Compression::Xz, Compression::Br];
