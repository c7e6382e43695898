//! Announces and finds the links from an ELF build id to its debug information. All functions here block.
//!
//! A link is the small JSON object `debuginfo/<build id>.debug` (its `key`), which names a file in a NAR. It can be
//! derived from its build id and its store path, so members exchange only an `Attachment` record in their logs, which
//! lives as long as the path.

use attic_p2p::ids::CacheId;
use attic_p2p::record::{Attachment, Record};
use attic_store::StoreError;
use bytes::Bytes;

use crate::caches::SharedCache;
use crate::caches::debug_link::DebugLink;
use crate::cluster::context::ClusterContext;
use crate::cluster::log_writer::PendingCommit;
use crate::cluster::replica::change_error::log_failure;
use crate::directory::view::DirectoryView;

/// Returns the link with this key, if it belongs to a live path.
pub(crate) fn find_link(view: &DirectoryView, cache: CacheId, key: &str) -> Option<Bytes> {
    let path = link_records(view, cache, key)
        .iter()
        .find_map(|record| view.path(cache, &record.path))?;
    Some(DebugLink::conventional(key, &path.info.nar_hash)?.to_bytes())
}

/// Announces an uploaded link. The commit is empty if the link is malformed or already announced. Returns `None` if the
/// caller must retry later, because the link's path has not arrived or this node cannot write the cache yet.
pub(crate) fn announce_link(
    context: &ClusterContext,
    cache: &SharedCache,
    key: &str,
) -> Result<Option<PendingCommit>, StoreError> {
    let ClusterContext {
        local, view, log, ..
    } = context;
    let text = local.store.blob(&cache.name, key)?.unwrap_or_default();
    let Some(link) = DebugLink::parse(&text) else {
        return Ok(Some(PendingCommit::default()));
    };
    let Some(nar) = link.nar(&local.store, cache)? else {
        return Ok(None);
    };
    let Some(path) = local.store.paths_with_nar(&cache.name, &nar, 1)?.pop() else {
        return Ok(None);
    };
    let announced = link_records(view, cache.id, key);
    if announced.iter().any(|record| record.path == path) {
        return Ok(Some(PendingCommit::default()));
    }
    if !log.may_write(cache.id) || !log.may_append_for(cache) {
        return Ok(None);
    }
    let record = Attachment {
        cache: cache.id,
        path,
        key: key.to_owned(),
        len: text.len() as u64,
        digest: *blake3::hash(&text).as_bytes(),
    };
    let commit = log.append_for(cache, vec![Record::Attachment(record)]);
    Ok(Some(commit))
}

fn link_records(view: &DirectoryView, cache: CacheId, key: &str) -> Vec<Attachment> {
    let records = view.read(|directory, log| directory.attachments_by_key(log, cache, key));
    log_failure(records).unwrap_or_default()
}
