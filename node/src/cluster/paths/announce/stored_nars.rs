//! Announces which NARs this node stores: `Have` adds their tags, and `Release` retracts them. This tells members where
//! they can download a NAR, but does not oblige this node to keep it.

use attic_p2p::record::{NarTag, Record};
use attic_store::{NarHash, StoreError};

use crate::caches::SharedCache;
use crate::caches::rows::for_each_row;
use crate::cluster::context::ClusterContext;
use crate::cluster::paths::announce::PathAnnouncer;

impl PathAnnouncer {
    /// Announces to the cache's readers that this node has a NAR.
    pub(crate) fn announce_nar(&self, cache: &SharedCache, nar: &NarHash) {
        self.announce_nars(cache, &[NarTag::of(nar)]);
    }

    pub(crate) fn announce_nars(&self, cache: &SharedCache, nars: &[NarTag]) {
        let records = nars.chunks(TAGS_MAX).map(Vec::from).map(Record::Have);
        for record in records {
            self.context.log.append_for(cache, vec![record]).detach();
        }
    }

    /// Compares the store with this node's earlier announcements, and announces the NARs that were added or lost.
    ///
    /// **Errors**: the store cannot be read. Records that were already appended remain.
    pub(crate) fn announce_stored_nars(&self) -> Result<(), StoreError> {
        let shared = self.context.local.caches.shared().into_iter();
        let (public, private): (Vec<_>, Vec<_>) = shared.partition(|cache| cache.settings.public);
        let ClusterContext { view, log, .. } = &self.context;
        // NARs of public caches are announced once, to all members. A private cache's are encrypted with its key.
        let announced = || view.directory().stored_by(view.me);
        for record in self.corrections(&public, announced)? {
            log.append(vec![record]).detach();
        }
        let keys = &self.context.reader_keys;
        for cache in private.iter().filter(|cache| keys.has_key_for(cache.id)) {
            let announced = || view.directory().stored_under(cache.id, view.me);
            for record in self.corrections([cache], announced)? {
                log.append_for(cache, vec![record]).detach();
            }
        }
        Ok(())
    }

    /// Returns the records that make the announced NARs match those in `caches`. `announced` must return a sorted list.
    fn corrections<'a>(
        &self,
        caches: impl IntoIterator<Item = &'a SharedCache>,
        announced: impl Fn() -> Vec<NarTag>,
    ) -> Result<Vec<Record>, StoreError> {
        // This is read before the scan, so that a NAR that arrives during the scan is not taken for lost.
        let mut gone = announced();
        let mut stored = Vec::new();
        for cache in caches {
            for_each_row(&self.context.local.store, cache, |row| {
                let nar = &row.info.nar_hash;
                if !self.context.local.store.is_damaged(nar) {
                    stored.push(NarTag::of(nar));
                }
                Ok(())
            })?;
        }
        stored.sort_unstable();
        stored.dedup();
        gone.retain(|tag| stored.binary_search(tag).is_err());
        // This is read again, so that a NAR that was announced during the scan is not announced twice.
        let announced = announced();
        stored.retain(|tag| announced.binary_search(tag).is_err());
        let haves = stored.chunks(TAGS_MAX).map(Vec::from).map(Record::Have);
        let releases = gone.chunks(TAGS_MAX).map(Vec::from).map(Record::Release);
        Ok(haves.chain(releases).collect())
    }
}

const TAGS_MAX: usize = 512;
