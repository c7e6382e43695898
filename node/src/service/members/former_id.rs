//! Decides under which id a former member joins again.
//!
//! An administrator drops the log of a member that has left, and with it whatever the member has written since a return
//! that the administrator has not heard of. So a member returns under a new id, unless its log cannot be dropped.

use attic_p2p::ids::ClusterId;

use crate::api::failure::Failure;
use crate::cluster::context::ClusterContext;
use crate::cluster::files::ClusterFiles;
use crate::local_node::LocalNode;
use crate::sys::clock::unix_now;

/// Returns the Unix time until which this node, which is leaving, may return under its id.
pub(super) fn id_kept_until(context: &ClusterContext) -> u64 {
    let me = context.me;
    // The members refuse a revoked id, and `join` then takes one that inherits no tokens.
    let is_revoked = context.members.own_revocation().is_some();
    let is_keyless = context.is_keyless(me);
    let has_configured_a_cache = !context.view.caches_created_by(me).is_empty();
    let directory = context.view.directory();
    let log_stays =
        has_configured_a_cache || directory.was_ever_keeper(me) || directory.rights(me).is_some();
    if log_stays || is_revoked {
        return FOR_GOOD;
    }
    match directory.member(me) {
        // `--no-key` is bound to the id, which therefore stays while the certificate protects the log.
        Some(certificate) if is_keyless => certificate.not_after.0,
        Some(_) | None => 0,
    }
}

/// Takes a new id if this node has left `cluster` and may not return under its present one, and returns whether it did.
/// The id is saved before a ticket is spent on it, so that a failed join can be repeated. Blocks on the disk.
pub(super) fn renew_id(local: &LocalNode, cluster: ClusterId) -> Result<bool, Failure> {
    let files = ClusterFiles::new(&local.data);
    let is_due = match files.id_kept_until(cluster) {
        Some(until) => unix_now() >= until,
        // Earlier releases saved no time. The log of a cache's creator stays.
        None => has_detached_cache(local, cluster) && !files.has_saved_keys(cluster),
    };
    if is_due {
        local.retire_identity()?;
        files.keep_id_until(cluster, FOR_GOOD)?;
    }
    Ok(is_due)
}

fn has_detached_cache(local: &LocalNode, cluster: ClusterId) -> bool {
    let caches = local.caches.snapshot();
    let mut departures = caches.values().filter_map(|cache| cache.settings.left);
    departures.any(|left| left.cluster == cluster)
}

pub(super) const FOR_GOOD: u64 = u64::MAX;
