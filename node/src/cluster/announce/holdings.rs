//! Announces which NARs this node holds.

use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::record::{NarTag, Record};
use attic_store::{NarHash, StoreError, StorePathHash};

use crate::caches::Cache;
use crate::cluster::announce::{Announcer, TAGS_MAX};
use crate::local::rows::{each_row, each_shared};

impl Announcer {
    /// Announces to the cache's readers that this node holds a NAR.
    pub(crate) fn hold(&self, local: &Cache, cache: CacheId, nar: &NarHash) {
        self.append_for(local, cache, vec![Record::Hold(vec![NarTag::of(nar)])]);
    }

    /// Paths of shared caches whose NAR is held by none of `peers`.
    pub(crate) fn sole_holdings(
        &self,
        peers: &[NodeId],
    ) -> Result<Vec<(CacheId, StorePathHash)>, StoreError> {
        let mut sole = Vec::new();
        each_shared(&self.local, |id, _, row| {
            let holders = self.view.holders(&row.info.nar_hash);
            if !holders.iter().any(|holder| peers.contains(holder)) {
                sole.push((id, *row.info.path.hash()));
            }
            Ok(())
        })?;
        Ok(sole)
    }

    /// Announces changes in the NARs that this node holds.
    ///
    /// **Errors**: store errors; earlier changes remain.
    pub(crate) fn announce_holdings(&self) -> Result<(), StoreError> {
        let shared = self.shared().into_iter();
        let (public, private): (Vec<_>, Vec<_>) = shared.partition(|(_, it)| it.settings.public);
        // NARs of public caches are announced once, to all members.
        let announced = || self.view.directory().held_by(self.me);
        for record in self.corrections(public.iter().map(|(_, it)| &**it), announced)? {
            self.append(vec![record]);
        }
        for (id, cache) in private.iter().filter(|(id, _)| self.keys.has(*id)) {
            let announced = || self.view.directory().held_by_under(*id, self.me);
            for record in self.corrections([&**cache], announced)? {
                self.append_for(cache, *id, vec![record]);
            }
        }
        Ok(())
    }

    /// The records that make the `announced` holdings, which ascend, match the NARs of `caches`.
    fn corrections<'a>(
        &self,
        caches: impl IntoIterator<Item = &'a Cache>,
        announced: impl Fn() -> Vec<NarTag>,
    ) -> Result<Vec<Record>, StoreError> {
        // Read before the scan, which may miss a NAR that arrives meanwhile.
        let (mut gone, mut held) = (announced(), Vec::new());
        for cache in caches {
            each_row(&self.local, cache, |row| {
                let nar = &row.info.nar_hash;
                held.extend((!self.local.store.is_damaged(nar)).then(|| NarTag::of(nar)));
                Ok(())
            })?;
        }
        held.sort_unstable();
        held.dedup();
        gone.retain(|tag| held.binary_search(tag).is_err());
        let announced = announced();
        held.retain(|tag| announced.binary_search(tag).is_err());
        let holds = held.chunks(TAGS_MAX).map(|it| Record::Hold(it.to_vec()));
        let releases = gone.chunks(TAGS_MAX).map(|it| Record::Release(it.to_vec()));
        Ok(holds.chain(releases).collect())
    }
}
