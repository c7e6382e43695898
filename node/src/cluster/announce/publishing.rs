//! Connects publishing to the cluster.

use std::io;

use attic_p2p::ids::CacheId;
use attic_store::StorePathHash;

use crate::caches::Cache;
use crate::caches::announce::Announce;
use crate::cluster::announce::Announcer;

impl Announce for Announcer {
    fn is_accepted(&self, id: CacheId) -> bool {
        Announcer::is_accepted(self, id)
    }

    fn exclusion_reason(&self) -> Option<&'static str> {
        let forked = self.view.is_quarantined(self.me).then_some(FORKED);
        forked.or_else(|| self.members.own_revocation().map(|_| REVOKED))
    }

    fn is_elsewhere(&self, id: CacheId, hash: &StorePathHash) -> bool {
        let record = self.view.path(id, hash);
        record.is_some_and(|record| !self.view.holders(&record.info.nar_hash).is_empty())
    }

    fn note(&self, id: CacheId, hashes: &[StorePathHash]) -> io::Result<Vec<StorePathHash>> {
        Announcer::note(self, id, hashes)
    }

    fn announce(&self, cache: &Cache, id: CacheId, hashes: &[StorePathHash]) {
        Announcer::announce(self, cache, id, hashes);
    }
}

const FORKED: &str = "the cluster ignores this node because its log has forked (running a copy \
                      of its data directory causes this): leave, and join with a new ticket";
const REVOKED: &str = "this node was revoked, and the cluster ignores it: leave, and join with a \
                       new ticket";
