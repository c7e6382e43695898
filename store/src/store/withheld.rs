//! *Withholds* paths: hides those that must no longer be served, when their removal cannot be written, as on a full
//! disk. The list is kept in memory only, by cache and path, with each path's NAR.

use crate::cache_name::CacheName;
use crate::hash::NarHash;
use crate::record::PathRow;
use crate::store::Store;
use crate::store_path::StorePathHash;

impl Store {
    /// Hides a path and its NAR in its cache, until the path is removed or published again.
    pub fn withhold(&self, row: &PathRow) {
        let mut withheld = self.inner.withheld.write();
        let paths = withheld.entry(row.cache.clone()).or_default();
        paths.insert(*row.info.path.hash(), row.info.nar_hash);
    }

    pub fn stop_withholding(&self, cache: &CacheName, hash: &StorePathHash) {
        if let Some(paths) = self.inner.withheld.write().get_mut(cache) {
            paths.remove(hash);
        }
    }

    pub fn is_withheld(&self, cache: &CacheName, hash: &StorePathHash) -> bool {
        let withheld = self.inner.withheld.read();
        let paths = withheld.get(cache);
        paths.is_some_and(|paths| paths.contains_key(hash))
    }

    pub(super) fn is_nar_withheld(&self, cache: &CacheName, nar: &NarHash) -> bool {
        let withheld = self.inner.withheld.read();
        let paths = withheld.get(cache);
        paths.is_some_and(|paths| paths.values().any(|other| other == nar))
    }
}
