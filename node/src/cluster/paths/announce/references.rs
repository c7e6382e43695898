//! Decides which references of a pushed path need no new record, so that a push logs only what is new.
//!
//! A push must survive the removals that this node has not received yet. Its roots do so by their new records, and
//! their references [return](attic_p2p::directory::find_needed) because the roots need them.

use attic_p2p::record::{MemberAbilities, PathRecord};
use attic_store::StorePathHash;

use crate::caches::announce::AnnounceCause;
use crate::caches::{Cache, SharedCache};
use crate::cluster::paths::announce::PathAnnouncer;

impl PathAnnouncer {
    /// Returns whether the removals of all writers let needed paths return. A CI job does not count, since it never
    /// comes back.
    pub(crate) fn may_spare_references(&self, cache: &SharedCache) -> bool {
        let view = &self.context.view;
        let members = view.members().into_iter().map(|member| member.node);
        members
            .filter(|node| *node != view.me && !view.is_temporary(*node))
            .filter(|node| view.may_write(*node, cache.id))
            .all(|node| {
                let directory = view.directory();
                directory.has_ability(node, MemberAbilities::RETURNS_PATHS)
            })
    }

    /// Returns whether this node has a record of the path that a new one would only repeat, or is about to write one.
    pub(crate) fn has_current_record(&self, cache: &SharedCache, hash: &StorePathHash) -> bool {
        if self.pending_cause(cache.id, hash) == Some(AnnounceCause::Pushed) {
            return true;
        }
        let view = &self.context.view;
        // If the path has rival versions, a new record makes the pushed one win.
        if view.directory().versions(cache.id, *hash).len() != 1 {
            return false;
        }
        let mut dots = view.dots(cache.id, hash).into_iter();
        dots.find(|dot| dot.node == view.me)
            .and_then(|dot| view.path_at(dot))
            .is_some_and(|record| names_valid_key(cache, &record))
    }
}

/// A path whose key was retired must be signed again. Comparing names finds that, and is quicker than verifying.
fn names_valid_key(cache: &Cache, record: &PathRecord) -> bool {
    let keys = cache.own_keys.keys();
    let mut signatures = record.info.signatures.iter();
    signatures.any(|signature| keys.iter().any(|key| key.name() == signature.key_name()))
}
