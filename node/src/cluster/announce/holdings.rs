//! Announces which NARs this node holds.

use std::collections::{BTreeMap, BTreeSet};

use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::record::{NarTag, Record};
use attic_store::{NarHash, StoreError, StorePathHash};

use crate::caches::Cache;
use crate::cluster::announce::{Announcer, TAGS_MAX};
use crate::local::rows::each_shared;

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

    /// Announces changes in the NARs that this node holds, and queues the paths it announced for
    /// replication.
    ///
    /// **Errors**: store errors; earlier changes remain.
    pub(crate) fn announce_holdings(&self) -> Result<(), StoreError> {
        // NARs of public caches are announced once, to all members.
        let mut held = BTreeMap::from([(None, BTreeSet::new())]);
        let private = self.shared().into_iter();
        let private = private.filter(|(_, cache)| !cache.settings.public);
        held.extend(private.map(|(id, _)| (Some(id), BTreeSet::new())));
        each_shared(&self.local, |id, cache, row| {
            let hash = row.info.path.hash();
            // Rows of damaged NARs are hidden, and not held.
            if self.local.store.path(&cache.name, hash)?.is_some() {
                let to = (!cache.settings.public).then_some(id);
                let of_cache = held.entry(to).or_default();
                of_cache.insert(NarTag::of(&row.info.nar_hash));
            }
            if self.is_announced_here(id, hash) {
                self.replicas.add(id, &[*hash]);
            }
            Ok(())
        })?;
        for (private, held) in held {
            let records = self.difference(private, &held);
            match private.map(|id| (id, self.local.caches.find_shared(&id))) {
                Some((id, Some(cache))) if self.keys.has(id) => {
                    self.append_for(&cache, id, records)
                }
                Some(_) => {}
                None => self.append(records),
            }
        }
        Ok(())
    }

    /// The records that make the announced holdings match `held`.
    fn difference(&self, private: Option<CacheId>, held: &BTreeSet<NarTag>) -> Vec<Record> {
        let announced = BTreeSet::from_iter(match private {
            None => self.view.directory().held_by(self.me),
            Some(cache) => self.view.directory().held_by_under(cache, self.me),
        });
        let new: Vec<NarTag> = held.difference(&announced).copied().collect();
        let gone: Vec<NarTag> = announced.difference(held).copied().collect();
        let holds = new.chunks(TAGS_MAX).map(|tags| Record::Hold(tags.to_vec()));
        let releases = gone.chunks(TAGS_MAX);
        let releases = releases.map(|tags| Record::Release(tags.to_vec()));
        holds.chain(releases).collect()
    }
}
