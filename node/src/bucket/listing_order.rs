//! Tests whether an S3 server lists keys in order. If it does not, a cluster cannot be rebuilt from the bucket.

use std::collections::BTreeSet;

use attic_store::bucket::check::put_probe;
use attic_store::bucket::{Bucket, BucketError, BucketOp};
use futures::future::join_all;

use crate::bucket::keys;
use crate::sys::random::random;

/// Writes a few objects, lists them in small pages, and deletes them. Passes for a bucket that is not on a server.
///
/// **Errors**: those of the bucket; [`BucketError::InvalidResponse`] if the listing is wrong.
pub(crate) async fn check(bucket: &dyn Bucket) -> Result<(), BucketError> {
    let Some(client) = bucket.new_client(PAGE_LEN) else {
        return Ok(());
    };
    let folder = format!("check/{:016x}/", u64::from_le_bytes(random()));
    let mut written = Vec::new();
    let mut failed = BTreeSet::new();
    let listed = async {
        for name in NAMES {
            written.push(put_probe(&*client, &format!("{folder}{name}"), &mut failed).await?);
        }
        keys(&*client, &folder).await
    };
    let listed = listed.await;
    // A failed deletion leaves only a small object behind.
    join_all(written.iter().chain(&failed).map(|key| client.delete(key))).await;
    written.sort();
    let mut listed = listed?;
    listed.retain(|key| !failed.contains(key));
    if listed != written {
        return Err(BucketError::InvalidResponse {
            operation: BucketOp::List,
            key: folder,
            reason: "the listing is out of order or incomplete".to_owned(),
        });
    }
    Ok(())
}

/// The objects are written in this order, so that a listing by age is wrong in either direction.
const NAMES: [&str; 4] = ["c", "a", "d", "b"];
/// This is small enough that the listing takes two pages.
const PAGE_LEN: u16 = 3;
