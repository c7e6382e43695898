//! Implements [`ClusterPublishing`], through which a local cache announces its pushed paths.

use std::io;

use attic_p2p::ids::CacheId;
use attic_store::StorePathHash;

use crate::caches::announce::{AnnounceCause, ClusterPublishing};
use crate::cluster::context::ClusterContext;
use crate::cluster::paths::announce::PathAnnouncer;
use crate::directory::view::DirectoryView;

impl ClusterPublishing for PathAnnouncer {
    fn view(&self) -> &DirectoryView {
        &self.context.view
    }

    fn is_accepted(&self, id: CacheId) -> bool {
        self.context.log.may_write(id)
    }

    fn has_lost_right(&self, id: CacheId) -> bool {
        let view = &self.context.view;
        !self.context.log.may_write(id)
            && view.cache(id).is_some_and(|config| {
                // Rights refer to the name with which the cache was created (`genesis`), not to its local name.
                view.directory()
                    .was_ever_writer(view.me, &config.genesis.name)
            })
    }

    fn exclusion_reason(&self) -> Option<&'static str> {
        let ClusterContext { view, members, .. } = &self.context;
        if members.clones.is_clone_running() {
            return Some(CLONED_MESSAGE);
        }
        if view.is_forgotten(view.me) {
            return Some(FORGOTTEN_MESSAGE);
        }
        if view.has_forked(view.me) {
            return Some(FORKED_MESSAGE);
        }
        members.own_revocation().map(|_| REVOKED_MESSAGE)
    }

    fn is_awaiting_read_key(&self) -> bool {
        // A private cache's records, even its name, are encrypted with its read key. An administrator never waits,
        // since it can derive every such key.
        if self.context.view.count_unopened_caches() == 0 || self.context.members.is_admin() {
            return false;
        }
        let Some(certificate) = self.context.members.effective_certificate() else {
            return false;
        };
        let directory = self.context.view.directory();
        // An administrator grants a member all its keys once it knows of it, so no more will come. Only a CI job starts
        // before they arrive. A key can be due only if this node's scopes have a wildcard or name an unknown cache,
        // since either may mean an undecrypted one.
        let has_all_grants = directory.is_known_to_admin(self.context.view.me)
            && !directory.is_temporary(self.context.view.me);
        !has_all_grants && directory.may_cover_undecrypted(&certificate.scopes)
    }

    fn add_to_outbox(
        &self,
        id: CacheId,
        hashes: &[StorePathHash],
        cause: AnnounceCause,
    ) -> io::Result<Vec<StorePathHash>> {
        Self::add_to_outbox(self, id, hashes, cause)
    }

    fn announce(&self, id: CacheId, hashes: &[StorePathHash], cause: AnnounceCause) {
        if let Some(cache) = self.context.local.caches.find_shared(&id) {
            Self::announce(self, &cache, hashes, cause);
        }
    }
}

const CLONED_MESSAGE: &str = "a copy of this node's data directory runs too, as on a cloned machine: on the \
                      copy, leave, and join with a new ticket";
const FORKED_MESSAGE: &str = "the cluster ignores this node because its log has forked (running a copy \
                      of its data directory causes this): leave, and join with a new ticket";
const FORGOTTEN_MESSAGE: &str = "the cluster has retired this node's id, as it does for former members and ended CI jobs: \
    leave, and join with a new ticket";
const REVOKED_MESSAGE: &str = "this node was revoked, and the cluster ignores it: leave, and join with a \
                       new ticket";
