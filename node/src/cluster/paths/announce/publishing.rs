//! Implements [`ClusterPublishing`], through which a local cache queries the cluster and announces its pushed paths.

use std::io;

use attic_p2p::ids::CacheId;
use attic_p2p::record::NarTag;
use attic_store::pusher::FirstPushers;
use attic_store::{NarHash, PathInfo, StorePathHash};

use crate::api::quarantine::{Quarantine, QuarantinedContents};
use crate::caches::Cache;
use crate::caches::announce::{AnnounceCause, ClusterPublishing, LoggedPrivateCache};
use crate::caches::audience::PrivateCacheId;
use crate::cluster::context::ClusterContext;
use crate::cluster::membership::members::now;
use crate::cluster::paths::announce::PathAnnouncer;

impl ClusterPublishing for PathAnnouncer {
    /// Whether the other members accept this node's records for the cache.
    fn is_accepted(&self, id: CacheId) -> bool {
        self.context.log.may_write(id)
    }

    fn command_to_allow_writing(&self, cache: &Cache) -> String {
        self.context.view.command_to_allow_writing(cache)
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

    fn is_stored_elsewhere(&self, id: CacheId, hash: &StorePathHash) -> bool {
        let record = self.context.view.path(id, hash);
        record.is_some_and(|record| !self.context.view.holders(&record.info.nar_hash).is_empty())
    }

    fn is_announced(&self, id: CacheId, hash: &StorePathHash) -> bool {
        self.context.view.is_announced(id, hash)
    }

    fn has_version(&self, id: CacheId, info: &PathInfo) -> bool {
        self.context
            .view
            .version(id, info.path.hash(), NarTag::of(&info.nar_hash))
            .is_some_and(|record| record.info.nar_hash == info.nar_hash)
    }

    fn has_or_had(&self, id: CacheId, hash: &StorePathHash) -> bool {
        self.context.view.directory().has_ever_had(id, *hash)
    }

    fn quarantine(&self, id: CacheId, hash: &StorePathHash, nar: &NarHash) -> Option<Quarantine> {
        let directory = self.context.view.directory();
        let nar = NarTag::of(nar);
        let at = directory.quarantine_of_version(id, *hash, nar)?;
        let versions = directory.quarantined_versions(id, *hash);
        Some(Quarantine {
            at: Some(at.0),
            contents: QuarantinedContents::find(&versions, nar),
        })
    }

    fn quarantine_times(&self, id: CacheId) -> Vec<u64> {
        let directory = self.context.view.directory();
        directory.quarantines(id).map(|(_, at)| at.0).collect()
    }

    fn private_caches(&self) -> Vec<LoggedPrivateCache> {
        let directory = self.context.view.directory();
        directory
            .private_caches()
            .map(|(id, config)| LoggedPrivateCache {
                cache: PrivateCacheId::from_config(id, config),
                is_tenant_cache: directory.tenant_mark(id).is_some_and(|mark| mark.is_set),
                keys: config.public_keys.clone(),
            })
            .collect()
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

    /// The Unix time to record for a push now. It is later than every known removal of the path.
    fn push_time(&self, id: CacheId, hash: &StorePathHash) -> u64 {
        self.context.view.push_time(id, hash, now()).0
    }

    fn pushers(&self, id: CacheId, info: &PathInfo) -> FirstPushers {
        self.context
            .view
            .pushers((id, *info.path.hash()), &info.nar_hash)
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
