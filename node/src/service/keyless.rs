//! Ensures that a *keyless* member, one invited with `--no-key`, never gets a cache's signing key. Administrators and
//! cache owners grant those keys.

use attic_p2p::ids::NodeId;
use attic_p2p::membership::scopes::Scopes;

use crate::api::ErrorKind;
use crate::api::failure::Failure;
use crate::cluster::context::ClusterContext;
use crate::service::cluster::Cluster;

/// Refuses keyless `scopes` while a member is outdated, since it may ignore the flag. CI jobs grant no keys.
pub(crate) fn check_granters(cluster: &Cluster, scopes: &Scopes) -> Result<(), Failure> {
    if !scopes.is_keyless() {
        return Ok(());
    }
    let mut outdated = cluster.without_ci_jobs(cluster.other_nodes());
    outdated.retain(|node| cluster.context.needs_upgrade(*node));
    if outdated.is_empty() {
        return Ok(());
    }
    let message = format!(
        "these members run a version before 0.9.0, and may hand out the key in spite of --no-key: {}; upgrade or revoke them first",
        cluster.names_of(outdated).join(", ")
    );
    Err(Failure::new(ErrorKind::Conflict, message))
}

/// Refuses keyless scopes for the owner of a cache, which can make itself a new key at any time.
pub(crate) fn check_owns_nothing(context: &ClusterContext, node: NodeId) -> Result<(), Failure> {
    let Some((_, name)) = context.view.caches_created_by(node).pop() else {
        return Ok(());
    };
    let message = format!(
        "that node has or had the owner's key of \"{name}\", so --no-key cannot bind it: revoke it, and invite the machine again"
    );
    Err(Failure::new(ErrorKind::Conflict, message))
}

/// Refuses a new administrator that is keyless.
pub(crate) fn check_new_admin(context: &ClusterContext, node: NodeId) -> Result<(), Failure> {
    if context.is_keyless(node) {
        let message =
            "an administrator has all keys: run `attic-node member set NODE --no-key=false` first";
        return Err(Failure::new(ErrorKind::Conflict, message));
    }
    Ok(())
}
