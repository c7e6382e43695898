//! Takes pushes from attic's client, which asks for the missing paths, and then sends each with its NAR.

use std::collections::BTreeSet;
use std::io::Read;
use std::slice::from_ref;

use attic_store::{ImportedNar, Lease, PathInfo, StorePathHash};
use tokio::sync::SemaphorePermit;

use crate::api::failure::Failure;
use crate::caches::publish::PathArrival;
use crate::caches::signatures::{drop_invalid_signatures, is_signed};
use crate::service::push::quarantine::QuarantineCheck;
use crate::service::push::{Publication, Push};
use crate::sys::task::blocking;

/// Returns the paths that the client has to upload. It treats the others as pushed, so they are renewed.
pub(crate) async fn find_missing(
    push: Push,
    hashes: BTreeSet<StorePathHash>,
) -> Result<Vec<StorePathHash>, Failure> {
    // NARs that were just served may not be in the store yet, and would be uploaded needlessly.
    push.services.store_downloads_of(hashes.clone()).await;
    blocking(move || compare_with_cache(&push, hashes)).await
}

fn compare_with_cache(
    push: &Push,
    hashes: BTreeSet<StorePathHash>,
) -> Result<Vec<StorePathHash>, Failure> {
    let cache = &push.cache;
    let store = &push.services.local.store;
    // In a cluster's cache, `renew` signs present paths that lack a valid signature. But the request has no NAR hashes
    // to vouch for their contents, so they are reported as missing, and the client uploads its copy.
    let may_sign = cache.settings.shared_as.is_some() && cache.secret.is_some();
    let quarantines = QuarantineCheck::new(&push.services, cache)?;
    let mut missing = Vec::new();
    let mut present = Vec::new();
    for hash in hashes {
        // A quarantined path may not be deleted yet, and renewing it would lift the quarantine.
        if let Some(row) = store.path(&cache.name, &hash)?
            && (!may_sign || is_signed(cache, &row.info))
            && quarantines
                .quarantined_at(hash, &row.info.nar_hash)?
                .is_none()
        {
            present.push(hash);
        } else {
            missing.push(hash);
        }
    }
    push.renew(&present, BTreeSet::new())?;
    let mut skipped = Vec::new();
    for hash in present {
        match store.path(&cache.name, &hash)? {
            Some(_) => skipped.push(hash),
            None => missing.push(hash),
        }
    }
    push.services
        .pushes
        .attic_plans
        .record(cache, missing.clone(), skipped);
    Ok(missing)
}

/// An uploaded path whose NAR is stored. It may still need another member's signature.
pub(crate) struct AtticUpload {
    push: Push,
    imported: ImportedNar,
    publication: Publication,
}

impl AtticUpload {
    /// Stores a NAR, checks it against `info`, and publishes the path. `nar_len` is the length that the request has
    /// declared for it. Blocks on the disk.
    pub(crate) fn receive(
        push: Push,
        mut info: PathInfo,
        nar_len: Option<u64>,
        nar: impl Read,
    ) -> Result<Self, Failure> {
        drop_invalid_signatures(&push.cache, &mut info);
        let lease = push.services.local.store.lease();
        let imported = import_checked(&push, &lease, &info, nar_len, nar)
            .inspect_err(|_| push.count_refused())?;
        let skipped = push
            .services
            .pushes
            .attic_plans
            .skipped_references(&push.cache, &info);
        let push = push.relying_on(skipped);
        let publication = push.publish(vec![info], PathArrival::Pushed);
        Ok(Self {
            push,
            imported,
            publication,
        })
    }

    /// Waits until the path is published.
    pub(crate) async fn finish(self, permit: SemaphorePermit<'_>) -> Result<ImportedNar, Failure> {
        for result in self.push.finish(self.publication, permit).await {
            result?;
        }
        let metrics = &self.push.services.local.metrics.push;
        metrics.received_bytes.inc_by(self.imported.nar_size);
        metrics.new_bytes.inc_by(self.imported.new_bytes);
        Ok(self.imported)
    }
}

fn import_checked(
    push: &Push,
    lease: &Lease,
    info: &PathInfo,
    nar_len: Option<u64>,
    nar: impl Read,
) -> Result<ImportedNar, Failure> {
    if nar_len.is_some_and(|len| len != info.nar_size) {
        return Err(Failure::bad_request("the NAR's length is not nar_size"));
    }
    push.require_space(info.nar_size)?;
    let publisher = &push.services.local.publisher;
    publisher.check_quota(&push.cache, from_ref(info))?;
    let imported = push.import(lease, nar, from_ref(info.path.hash()))?;
    // This follows the upload, so that a quarantine ends the pushes that are under way.
    QuarantineCheck::new(&push.services, &push.cache)?.refuse(info)?;
    if imported.nar_size != info.nar_size || imported.nar_hash != info.nar_hash {
        let message = "the NAR has another hash or size than nar_hash and nar_size";
        return Err(Failure::bad_request(message));
    }
    Ok(imported)
}
