//! Implements `s3 adopt`, which moves the cluster to another bucket.

use crate::api::ErrorKind;
use crate::api::failure::Failure;
use crate::durable::check::no_bucket;
use crate::durable::journal::write_genesis;
use crate::service::Services;
use crate::service::members::admins::require_admin;
use crate::sys::log::chain;

/// Lets the keepers (the members that write the bucket) fill the configured one, though it has no cluster objects.
pub(crate) async fn adopt_bucket(services: &Services) -> Result<(), Failure> {
    let cluster = services.require_cluster()?;
    require_admin(&cluster)?;
    let backlog = cluster.backlog().ok_or_else(no_bucket)?;
    write_genesis(&cluster.parts.configs)
        .await
        .map_err(|error| Failure::new(ErrorKind::Conflict, chain(&error)))?;
    backlog.adopted.notify_one();
    Ok(())
}
