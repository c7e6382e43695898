//! Checks an uploaded narinfo against the file that it names.

use attic_store::narinfo::Compression;
use attic_store::{NarHash, NarInfo, StoreError};

use crate::caches::Cache;
use crate::caches::nar_file::{NarFile, NarSuffix};
use crate::caches::publish::Publisher;
use crate::caches::publish_error::PublishError;

impl Publisher {
    /// Checks that a narinfo sent by `PUT` describes a body that was uploaded to this cache, or a
    /// NAR that the cache holds already.
    ///
    /// Knowing the hash of a NAR pushed to another cache is not enough. A NAR `brought` for this
    /// path from the cluster or an upstream counts as held.
    pub(crate) fn check_upload(
        &self,
        cache: &Cache,
        narinfo: &NarInfo,
        brought: Option<NarHash>,
    ) -> Result<(), PublishError> {
        let wrong = |field| Err(PublishError::Mismatch(field));
        // A client may re-upload a narinfo served here, whose URL has a query.
        let path = narinfo.url.split('?').next();
        let file = path.and_then(|path| path.strip_prefix("nar/"));
        let file = file.and_then(NarFile::parse);
        let file = file.ok_or(PublishError::Mismatch("URL"))?;
        if !fits(narinfo.compression, file.suffix) {
            return wrong("Compression");
        }
        let body = self
            .uploaded_body(cache, narinfo, &file, brought)?
            .ok_or(PublishError::NarAbsent)?;
        if body.nar_hash != narinfo.info.nar_hash {
            return wrong("NarHash");
        }
        if narinfo
            .file_hash
            .is_some_and(|hash| *hash.as_bytes() != body.hash)
        {
            return wrong("FileHash");
        }
        if narinfo.file_size.is_some_and(|size| size != body.len) {
            return wrong("FileSize");
        }
        Ok(())
    }

    /// Resolves a narinfo's URL to an upload to this cache, or to the canonical name of a NAR this
    /// cache has.
    fn uploaded_body(
        &self,
        cache: &Cache,
        narinfo: &NarInfo,
        file: &NarFile,
        brought: Option<NarHash>,
    ) -> Result<Option<Body>, StoreError> {
        if let Some(upload) = self.store.upload_name(&cache.name, &file.to_string())? {
            let (nar_hash, hash) = (upload.nar_hash, *upload.body_hash.as_bytes());
            return Ok(Some(Body {
                nar_hash,
                hash,
                len: upload.body_len,
            }));
        }
        let nar_hash = NarHash::from_bytes(file.hash);
        let known = self.store.path(&cache.name, narinfo.info.path.hash())?;
        let known = known.map(|row| row.info.nar_hash);
        if known.or(brought) != Some(nar_hash) {
            return Ok(None);
        }
        let Some(nar) = self.store.nar(&nar_hash)? else {
            return Ok(None);
        };
        Ok(match file.suffix {
            NarSuffix::Zstd => Some(Body {
                nar_hash,
                hash: *nar.file_hash.as_bytes(),
                len: nar.file_size,
            }),
            NarSuffix::Plain => Some(Body {
                nar_hash,
                hash: file.hash,
                len: nar.nar_size,
            }),
            NarSuffix::Xz | NarSuffix::Bzip2 | NarSuffix::Br => None,
        })
    }
}

/// Bytes that a client sent or may fetch under a file name.
struct Body {
    nar_hash: NarHash,
    hash: [u8; 32],
    len: u64,
}

/// Whether a file of this name can be compressed like this. Nix has no ending for gzip.
fn fits(compression: Compression, suffix: NarSuffix) -> bool {
    match compression {
        Compression::None | Compression::Gzip => suffix == NarSuffix::Plain,
        Compression::Zstd => suffix == NarSuffix::Zstd,
        Compression::Xz => suffix == NarSuffix::Xz,
        Compression::Bzip2 => suffix == NarSuffix::Bzip2,
        Compression::Br => suffix == NarSuffix::Br,
    }
}
