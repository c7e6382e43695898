//! Reads the clock of the S3 bucket's server, so that a wrong local clock cannot make garbage collection delete early.

use std::collections::BTreeSet;
use std::time::{SystemTime, UNIX_EPOCH};

use attic_p2p::membership::time::UnixTime;
use attic_store::bucket::check::put_probe;
use attic_store::bucket::{BucketError, ListedObject, for_each_object};

use crate::bucket::SharedBucket;
use crate::sys::random::random;

/// Writes a small object, and returns the modification time that the server lists for it.
pub(crate) async fn server_time(shared: &SharedBucket) -> Result<UnixTime, BucketError> {
    let number = u64::from_le_bytes(random());
    let name = format!("check/clock-{number:016x}");
    let key = put_probe(&*shared.remote, &name, &mut BTreeSet::new()).await?;
    let mut modified = None;
    let on_object = |object: ListedObject| modified = Some(object.modified);
    for_each_object(&*shared.remote, &key, None, on_object).await?;
    // A leftover probe is harmless.
    let _ = shared.remote.delete(&key).await;
    let gone = BucketError::NotFound { key };
    Ok(unix_time(modified.ok_or(gone)?))
}

pub(crate) fn unix_time(at: SystemTime) -> UnixTime {
    UnixTime(at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs())
}
