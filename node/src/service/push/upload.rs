//! Takes the uploads of `nix copy`: a NAR, later the narinfo that publishes its path, and small objects such as logs.

use std::io::Read;
use std::sync::Arc;

use attic_store::narinfo::Compression;
use attic_store::record::UploadName;
use attic_store::{FileHash, ImportError, NarHash, NarInfo, PathInfo, Sha256};
use tokio::sync::SemaphorePermit;

use crate::api::ErrorKind;
use crate::api::failure::Failure;
use crate::caches::blob::{BlobKey, BlobKind};
use crate::caches::nar_file::{NarFileName, NarSuffix};
use crate::caches::publish::PathArrival;
use crate::caches::publish_error::PublishError;
use crate::fetch::download::spec::NarEncoding;
use crate::fetch::resolve::NarQuery;
use crate::service::errors::no_such_cache;
use crate::service::push::quarantine::QuarantineCheck;
use crate::service::push::{Publication, Push};
use crate::sys::decode::{MAGIC_LEN, decompress, sniff};
use crate::sys::pipe::BodyReader;
use crate::sys::task::blocking;

/// Imports an uploaded NAR, and once the full body hashes to its file name, records that name for the narinfo that
/// follows. Both become durable with that narinfo. Blocks on the disk.
pub(crate) fn store_nar(
    push: &Push,
    file: &NarFileName,
    body: &mut BodyReader,
) -> Result<(), Failure> {
    let local = &push.services.local;
    let mut body = HashingBodyReader {
        inner: body,
        hasher: Sha256::default(),
        len: 0,
    };
    let mut start = Vec::new();
    let read = body.by_ref().take(MAGIC_LEN as u64).read_to_end(&mut start);
    read.map_err(ImportError::Source)?;
    let encoding = detect_encoding(&start, file.suffix)?;
    let lease = local.store.lease();
    let imported = {
        let compressed = std::io::BufReader::with_capacity(READ_LEN, start.chain(&mut body));
        let plain = decompress(encoding, compressed).map_err(Failure::internal)?;
        push.import(&lease, plain, &[])?
    };
    // Brotli stops at the end of its stream; the hash must cover trailing bytes too.
    std::io::copy(&mut body, &mut std::io::sink()).map_err(ImportError::Source)?;
    let body_hash = FileHash::from_bytes(body.hasher.finish());
    if *body_hash.as_bytes() != file.hash {
        let message = "the file's hash is not that of its name";
        return Err(Failure::bad_request(message));
    }
    local.store.stage_upload_name(UploadName {
        cache: push.cache.name.clone(),
        file: file.to_string(),
        nar_hash: imported.nar_hash,
        body_hash,
        body_len: body.len,
    })?;
    local.metrics.push.received_bytes.inc_by(body.len);
    local.metrics.push.new_bytes.inc_by(imported.new_bytes);
    Ok(())
}

/// Checks a narinfo against its uploaded NAR, and publishes the path.
pub(crate) async fn publish_narinfo(
    push: Push,
    narinfo: NarInfo,
    permit: SemaphorePermit<'_>,
) -> Result<(), Failure> {
    let info = &narinfo.info;
    let hash = *info.path.hash();
    let checked = check_path(push.clone(), info.clone()).await;
    let push = checked.inspect_err(|_| push.count_refused())?;
    let query = NarQuery {
        cache: Arc::clone(&push.cache),
        nar: info.nar_hash,
        path: Some(hash),
        encoding: NarEncoding::Plain,
    };
    let mut checked = check_and_publish(push.clone(), narinfo.clone(), None).await;
    // Nix sends no NAR for a narinfo that the cache has served, as in `nix store sign`, so the node fetches it itself.
    if matches!(checked, Err(PublishError::NarAbsent))
        && let Some(_handle) = push.services.resolver.store_nar(&query).await
    {
        checked = check_and_publish(push.clone(), narinfo.clone(), Some(query.nar)).await;
    }
    let publication = checked.inspect_err(|_| push.count_refused())?;
    for result in push.finish(publication, permit).await {
        result?;
    }
    let mut references: Vec<_> = info.references.iter().map(|path| *path.hash()).collect();
    references.retain(|reference| *reference != hash);
    push.renew_closure(references).await
}

/// Refuses quarantined contents, and a path with a dropped reference. Returns the push with the references that it
/// relies on.
async fn check_path(push: Push, info: PathInfo) -> Result<Push, Failure> {
    let path = info.path.clone();
    let checker = push.clone();
    let references = blocking(move || {
        QuarantineCheck::new(&checker.services, &checker.cache)?.refuse(&info)?;
        Ok::<_, Failure>(checker.sort_references(&info)?)
    });
    let references = references.await?;
    push.require_served(&path, references.dropped).await?;
    Ok(push.relying_on(references.present))
}

/// `fetched` is the NAR that this node has fetched in place of an upload.
async fn check_and_publish(
    push: Push,
    narinfo: NarInfo,
    fetched: Option<NarHash>,
) -> Result<Publication, PublishError> {
    blocking(move || {
        let publisher = &push.services.local.publisher;
        publisher.check_upload(&push.cache, &narinfo, fetched)?;
        Ok(push.publish(vec![narinfo.info], PathArrival::Put))
    })
    .await
}

/// Stores a build log, realisation or debug link, and wakes the job that finds the store path to which it belongs.
/// Blocks on the disk.
pub(crate) fn store_blob(push: &Push, key: &BlobKey, bytes: &[u8]) -> Result<(), Failure> {
    let Push {
        services, cache, ..
    } = push;
    key.check(bytes).map_err(Failure::bad_request)?;
    let put = || {
        services
            .local
            .store
            .put_blob(&cache.name, &key.store_key(), bytes)
    };
    let stored = cache.lifecycle.while_alive(put);
    stored.ok_or_else(no_such_cache)??;
    let uploads = &services.local.unattached_uploads;
    if key.kind == BlobKind::DebugInfo {
        uploads.on_link_added(cache.serial, key.store_key());
    }
    uploads.request_search();
    Ok(())
}

/// Detects a body's compression by its first bytes, since Nix names gzip files like plain ones.
fn detect_encoding(start: &[u8], suffix: NarSuffix) -> Result<Compression, Failure> {
    if let Some(encoding) = sniff(start) {
        return Ok(encoding);
    }
    if start.starts_with(b"LZIP") || start.starts_with(b"\x04\x22\x4d\x18") {
        return Err(Failure::new(
            ErrorKind::Unsupported,
            format_args!("compressions lzip and lz4 are not supported; {COMPRESSIONS} are"),
        ));
    }
    match suffix {
        NarSuffix::Br => Ok(Compression::Br),
        NarSuffix::Plain => Ok(Compression::None),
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
