//! Decides which references of a pushed path need no new record, so that a push logs only what is new.
//!
//! A push must survive the removals that this node has not received yet. Those come from members that are out of reach,
//! and cancel only the records that their authors have seen. So a record is *fresh*, and a reference needs no other, if
//! no writer is out of reach, or if it was written after this node last lost contact with a member.

use std::time::{Duration, Instant};

use attic_p2p::ids::NodeId;
use attic_p2p::record::{OriginalPush, PathRecord};
use attic_store::StorePathHash;
use futures::future::join_all;

use crate::caches::Cache;
use crate::caches::announce::AnnounceCause;
use crate::cluster::paths::announce::PathAnnouncer;
use crate::cluster::paths::flush::has_whole_log_of;

/// What this node knows of its contact with the members that may remove paths.
#[derive(Clone, Copy, Default)]
pub(super) struct WriterContact {
    /// The end of this node's log when it last lost contact with a member. It is `None` until the log is writable.
    lost_at: Option<u64>,
    /// Whether all writers have replied to the last check, and none has disconnected since.
    is_complete: bool,
    checked_at: Option<Instant>,
}

impl PathAnnouncer {
    /// Returns whether this node has a fresh record of the path, or is about to write one.
    pub(crate) fn has_fresh_record(&self, cache: &Cache, hash: &StorePathHash) -> bool {
        let contact = *self.contact.lock();
        let (Some(id), Some(lost_at)) = (cache.settings.shared_as, contact.lost_at) else {
            return false;
        };
        if self.pending_cause(id, hash) == Some(AnnounceCause::Pushed) {
            return true;
        }
        let view = &self.context.view;
        // If the path has rival versions, a new record makes the pushed one win.
        if view.directory().versions(id, *hash).len() != 1 {
            return false;
        }
        let dots = view.dots(id, hash);
        let Some(dot) = dots.into_iter().find(|dot| dot.node == view.me) else {
            return false;
        };
        let Some(record) = view.path_at(dot) else {
            return false;
        };
        // A tombstone ends a repeat even if the remover has not seen it, so only the record of a push protects a path.
        let is_unseen = dot.seq > lost_at && matches!(record.origin, OriginalPush::Push(_));
        (contact.is_complete || is_unseen) && names_valid_key(cache, &record)
    }

    /// Call this when a member may have gone out of reach with the records that are in the log now.
    pub(crate) fn note_lost_contact(&self) {
        let end = self.context.view.log_end();
        let mut contact = self.contact.lock();
        contact.lost_at = contact.lost_at.max(Some(end));
        contact.is_complete = false;
    }

    /// Finds the writers that are cut off without having disconnected yet. Does nothing within `interval` of the last
    /// check. It waits little longer than a round trip, and is cancel safe.
    pub(crate) async fn check_contact(&self, interval: Duration) {
        let checked_at = self.contact.lock().checked_at;
        if checked_at.is_some_and(|at| at.elapsed() < interval) {
            return;
        }
        let context = &self.context;
        let writers = self.other_writers();
        // In these clusters, logs also reach the members that this node is not connected to.
        let is_indirect = context.view.has_bucket() || context.network.is_dialing_on_demand();
        let checks = writers
            .iter()
            .filter(|node| is_indirect || context.is_connected(node))
            .map(|node| has_whole_log_of(context, *node));
        let replies = join_all(checks).await;
        let have_replied = replies.iter().all(|has_log| *has_log);
        if !have_replied {
            self.note_lost_contact();
        }
        let mut contact = self.contact.lock();
        contact.is_complete = have_replied
            && replies.len() == writers.len()
            && writers.iter().all(|node| context.is_connected(node));
        contact.checked_at = Some(Instant::now());
    }

    /// Lists the other members that may write any cache. A CI job does not count, since it never comes back.
    fn other_writers(&self) -> Vec<NodeId> {
        let view = &self.context.view;
        let mut members = view.members();
        members.retain(|member| member.node != view.me && !view.is_temporary(member.node));
        members.retain(|member| !member.scopes.write().is_empty());
        members.iter().map(|member| member.node).collect()
    }
}

/// A path whose key was retired must be signed again. Comparing names finds that, and is quicker than verifying.
fn names_valid_key(cache: &Cache, record: &PathRecord) -> bool {
    let keys = cache.own_keys.keys();
    let mut signatures = record.info.signatures.iter();
    signatures.any(|signature| keys.iter().any(|key| key.name() == signature.key_name()))
}
