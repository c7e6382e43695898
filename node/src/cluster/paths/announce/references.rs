//! Decides which references of a pushed path need no new record, so that a push logs only what is new.
//!
//! A push must survive the removals that this node has not received yet. Those come from members that are out of reach,
//! and cancel only the records that their authors have seen. So a record is *fresh*, and a reference needs no other, if
//! no writer is out of reach, or if it was written after the last *loss*: a moment at which a member may have
//! gone out of reach with this node's log.

use attic_p2p::record::{OriginalPush, PathRecord};
use attic_store::StorePathHash;

use crate::caches::Cache;
use crate::caches::announce::AnnounceCause;
use crate::cluster::paths::announce::PathAnnouncer;

impl PathAnnouncer {
    /// Returns whether this node has a fresh record of the path, or is about to write one.
    pub(crate) fn has_fresh_record(&self, cache: &Cache, hash: &StorePathHash) -> bool {
        let (Some(id), Some(loss)) = (cache.settings.shared_as, self.contact.last_loss()) else {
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
        let is_unseen = dot.seq > loss.log_end && matches!(record.origin, OriginalPush::Push(_));
        (is_unseen || self.contact.is_complete()) && names_valid_key(cache, &record)
    }
}

/// A path whose key was retired must be signed again. Comparing names finds that, and is quicker than verifying.
fn names_valid_key(cache: &Cache, record: &PathRecord) -> bool {
    let keys = cache.own_keys.keys();
    let mut signatures = record.info.signatures.iter();
    signatures.any(|signature| keys.iter().any(|key| key.name() == signature.key_name()))
}
