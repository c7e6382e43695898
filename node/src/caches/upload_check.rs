//! Checks a narinfo that `nix copy` has uploaded against the NAR file that it names.

use attic_store::narinfo::Compression;
use attic_store::{FileHash, NarHash, NarInfo};

use crate::caches::Cache;
use crate::caches::nar_file::{NarFileName, NarSuffix};
use crate::caches::publish::Publisher;
use crate::caches::publish_error::PublishError;

impl Publisher {
    /// Checks that a narinfo sent by `PUT` describes a body that was uploaded to this cache, or a
    /// NAR that the cache has already.
    ///
    /// Knowing the hash of another cache's NAR is not enough, or a client could obtain private data. `fetched` is a NAR
    /// that the node has fetched for this path from the cluster or an upstream; it counts as one that the cache has.
    pub(crate) fn check_upload(
        &self,
        cache: &Cache,
        narinfo: &NarInfo,
        fetched: Option<NarHash>,
    ) -> Result<(), PublishError> {
        let wrong = |field| Err(PublishError::Mismatch(field));
        // A client may re-upload a narinfo served here, whose URL has a query.
        let path = narinfo.url.split('?').next();
        let file = path
            .and_then(|path| path.strip_prefix("nar/"))
            .and_then(NarFileName::parse)
            .ok_or(PublishError::Mismatch("URL"))?;
        if !matches_suffix(narinfo.compression, file.suffix) {
            return wrong("Compression");
        }
        let (nar_hash, hash, len) = self.resolve_upload(cache, narinfo, &file, fetched)?;
        if nar_hash != narinfo.info.nar_hash {
            return wrong("NarHash");
        }
        if narinfo.file_hash.is_some_and(|named| named != hash) {
            return wrong("FileHash");
        }
        if narinfo.file_size.is_some_and(|size| size != len) {
            return wrong("FileSize");
        }
        Ok(())
    }

    /// Resolves a narinfo's URL to an upload to this cache, or else to a URL that this node has served, which contains
    /// the NAR hash. Returns the hash of the NAR, and the hash and length of the file.
    fn resolve_upload(
        &self,
        cache: &Cache,
        narinfo: &NarInfo,
        file: &NarFileName,
        fetched: Option<NarHash>,
    ) -> Result<(NarHash, FileHash, u64), PublishError> {
        if let Some(upload) = self.store.upload_name(&cache.name, &file.to_string())? {
            return Ok((upload.nar_hash, upload.body_hash, upload.body_len));
        }
        let nar_hash = NarHash::from_bytes(file.hash);
        let known = self
            .store
            .path(&cache.name, narinfo.info.path.hash())?
            .map(|row| row.info.nar_hash);
        if known.or(fetched) != Some(nar_hash) {
            return Err(PublishError::NarAbsent);
        }
        let nar = self.store.nar(&nar_hash)?.ok_or(PublishError::NarAbsent)?;
        match file.suffix {
            NarSuffix::Zstd => Ok((nar_hash, nar.file_hash, nar.file_size)),
            NarSuffix::Plain => Ok((nar_hash, FileHash::from_bytes(file.hash), nar.nar_size)),
            NarSuffix::Xz | NarSuffix::Bzip2 | NarSuffix::Br => Err(PublishError::NarAbsent),
        }
    }
}

/// Whether the file's extension matches the compression. Nix has no extension for gzip.
fn matches_suffix(compression: Compression, suffix: NarSuffix) -> bool {
    match compression {
        Compression::None | Compression::Gzip => suffix == NarSuffix::Plain,
        Compression::Zstd => suffix == NarSuffix::Zstd,
        Compression::Xz => suffix == NarSuffix::Xz,
        Compression::Bzip2 => suffix == NarSuffix::Bzip2,
        Compression::Br => suffix == NarSuffix::Br,
    }
}
