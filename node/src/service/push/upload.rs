//! Stores the NARs that `nix copy` uploads, and keeps the cluster from removing the references of an uploaded path.

use std::collections::BTreeSet;
use std::io::Read;
use std::time::Instant;

use attic_store::record::UploadName;
use attic_store::{FileHash, ImportError, Sha256, StorePathHash};

use crate::api::ErrorKind;
use crate::api::failure::Failure;
use crate::auth::Caller;
use crate::caches::Cache;
use crate::caches::nar_file::{NarFileName, NarSuffix};
use crate::caches::publish_error::PublishError;
use crate::caches::push::PushAttribution;
use crate::local_node::LocalNode;
use crate::service::Services;
use crate::sys::decode::{ContentEncoding, Decoder, MAGIC_LEN};
use crate::sys::pipe::BodyReader;

impl Services {
    /// Tells the cluster again of the closure of a newly uploaded path. Nix does not push paths that it finds here, and
    /// a peer unaware of the new path may have removed its references. Paths in `recently_announced` are skipped. This
    /// blocks.
    pub(crate) fn reannounce_references(
        &self,
        caller: &Caller,
        cache: &Cache,
        path: StorePathHash,
        references: Vec<StorePathHash>,
    ) -> Result<(), Failure> {
        if cache.settings.shared_as.is_none() {
            return Ok(());
        }
        let now = Instant::now();
        let recent = || self.recently_announced.lock();
        let mut seen = BTreeSet::from([path]);
        let mut left = references;
        let mut due = Vec::new();
        while let Some(hash) = left.pop() {
            if !seen.insert(hash) || recent().find(&(cache.serial, hash), now).is_some() {
                continue;
            }
            if let Some(row) = self.local.store.path(&cache.name, &hash)? {
                left.extend(row.info.references.iter().map(|path| *path.hash()));
                due.push(hash);
            }
        }
        if !due.is_empty() {
            let push = PushAttribution {
                references: due.iter().copied().collect(),
                ..self.own_push(caller)
            };
            self.local.publisher.reannounce(cache, &due, &push)?;
        }
        for hash in due.into_iter().chain([path]) {
            recent().insert((cache.serial, hash), (), 1, now);
        }
        Ok(())
    }

    pub(crate) fn count_refused_path(&self) {
        self.local.metrics.push.paths_refused.inc();
    }
}

/// Imports an uploaded NAR, and once the full body hashes to its file name, records that name for the narinfo that
/// follows. Refuses a NAR over the remaining quota: it could never be published, yet would evict other paths.
pub(crate) fn store_nar(
    local: &LocalNode,
    cache: &Cache,
    file: &NarFileName,
    body: &mut BodyReader,
) -> Result<(), Failure> {
    let mut body = HashingBodyReader {
        inner: body,
        hasher: Sha256::default(),
        len: 0,
    };
    let mut start = Vec::new();
    let read = body.by_ref().take(MAGIC_LEN as u64).read_to_end(&mut start);
    read.map_err(ImportError::Source)?;
    let encoding = detect_encoding(&start, file.suffix)?;
    let store = &local.store;
    // The lease protects the imported data from garbage collection.
    let lease = store.lease();
    let left = local.publisher.quota_left(cache)?.unwrap_or(u64::MAX);
    let imported = {
        let compressed = std::io::BufReader::with_capacity(READ_LEN, start.chain(&mut body));
        let plain = Decoder::new(encoding, compressed).map_err(Failure::internal)?;
        // One byte more than the quota has left may be read. If the limit then falls to 0, the NAR is too large.
        let mut plain = plain.take(left.saturating_add(1));
        let imported = store.import(&lease, &mut plain);
        if let (Some(quota), 0) = (cache.settings.quota, plain.limit()) {
            return Err(PublishError::Quota(cache.name.clone(), quota).into());
        }
        imported?
    };
    // Brotli stops at the end of its stream; the hash must cover trailing bytes too.
    std::io::copy(&mut body, &mut std::io::sink()).map_err(ImportError::Source)?;
    let body_hash = FileHash::from_bytes(body.hasher.finish());
    if *body_hash.as_bytes() != file.hash {
        let message = "the file's hash is not that of its name";
        return Err(Failure::bad_request(message));
    }
    store.set_upload_name(UploadName {
        cache: cache.name.clone(),
        file: file.to_string(),
        nar_hash: imported.nar_hash,
        body_hash,
        body_len: body.len,
    })?;
    local.metrics.push.received_bytes.inc_by(body.len);
    local.metrics.push.new_bytes.inc_by(imported.new_bytes);
    Ok(())
}

/// Detects a body's compression by its first bytes, since Nix names gzip files like plain ones.
fn detect_encoding(start: &[u8], suffix: NarSuffix) -> Result<ContentEncoding, Failure> {
    if let Some(encoding) = ContentEncoding::sniff(start) {
        return Ok(encoding);
    }
    if start.starts_with(b"LZIP") || start.starts_with(b"\x04\x22\x4d\x18") {
        return Err(Failure::new(
            ErrorKind::Unsupported,
            format_args!("compressions lzip and lz4 are not supported; {COMPRESSIONS} are"),
        ));
    }
    match suffix {
        NarSuffix::Br => Ok(ContentEncoding::Br),
        NarSuffix::Plain => Ok(ContentEncoding::Identity),
        NarSuffix::Zstd | NarSuffix::Xz | NarSuffix::Bzip2 => Err(Failure::bad_request(
            "the file's compression does not match its name",
        )),
    }
}

struct HashingBodyReader<'a> {
    inner: &'a mut BodyReader,
    hasher: Sha256,
    len: u64,
}

impl Read for HashingBodyReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let len = self.inner.read(buffer)?;
        self.hasher.update(&buffer[..len]);
        self.len += len as u64;
        Ok(len)
    }
}

/// The supported compressions, for error messages, spelled as in Nix's `?compression=`.
pub(crate) const COMPRESSIONS: &str = "zstd, xz, bzip2, br, gzip and none";
const READ_LEN: usize = 128 << 10;
