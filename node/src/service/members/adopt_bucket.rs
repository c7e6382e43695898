//! Implements the command `attic-node s3 adopt`, which moves the cluster to the S3 bucket that is now configured.

use crate::api::ErrorKind;
use crate::api::failure::Failure;
use crate::jobs::bucket::check::no_bucket;
use crate::jobs::bucket::journal::put_genesis;
use crate::service::Services;
use crate::service::errors::require_admin;
use crate::sys::log::chain;

/// Marks the bucket as the cluster's by writing its genesis there. The members do not fill a bucket without that mark,
/// so this also wakes the task that waits to upload the `backlog` of paths.
pub(crate) async fn adopt_bucket(services: &Services) -> Result<(), Failure> {
    let cluster = services.require_cluster()?;
    require_admin(&cluster)?;
    let backlog = cluster.backlog().ok_or_else(no_bucket)?;
    put_genesis(&cluster.context)
        .await
        .map_err(|error| Failure::new(ErrorKind::Conflict, chain(&error)))?;
    backlog.adopted.notify_one();
    Ok(())
}
