//! Queries about all paths that read next to nothing from the logs.

use std::collections::BTreeSet;

use attic_store::StorePathHash;

use crate::directory::Directory;
use crate::directory::position::Position;
use crate::ids::{CacheId, NodeId};
use crate::log::{Log, LogError};
use crate::record::Record;

impl Directory {
    /// Removes from `paths` those that a published path outside of `ignored` refers to.
    ///
    /// **Errors**: the log cannot be read.
    pub fn retain_unreferenced<L: Log>(
        &self,
        log: &L,
        cache: CacheId,
        paths: &mut BTreeSet<StorePathHash>,
        ignored: &BTreeSet<StorePathHash>,
    ) -> Result<(), LogError> {
        let Some((number, config)) = self.live_cache(cache) else {
            return Ok(());
        };
        let name = &config.genesis.name;
        let writers = self.authors.iter();
        for (&by, author) in
            writers.filter(|(by, _)| self.records_count(self.nodes.name(**by), name))
        {
            let look_up = |&(of, position): &(u16, Position)| {
                if of != number || self.is_removed(by, position, name) {
                    return Ok(None);
                }
                let Some(Record::Path(path)) = self.record(log, self.dot(by, position))? else {
                    return Ok(None);
                };
                let hash = *path.info.path.hash();
                let mut rows = self.rows_of(number, hash);
                let is_newest = rows.any(|row| (row.author, row.position) == (by, position));
                Ok((is_newest && !ignored.contains(&hash)).then_some(path.info))
            };
            let derived = &author.derived;
            derived.referrers.retain_unreferenced(paths, look_up)?;
            // A path that is too long for one record is split, and the index of referrers lacks its references.
            let long_paths = &derived.parts.by_head;
            for (head, _) in long_paths.iter().filter(|(_, parts)| parts.0 == cache) {
                let info = look_up(&(number, *head))?;
                for reference in info.iter().flat_map(|info| &info.references) {
                    paths.remove(reference.hash());
                }
            }
        }
        Ok(())
    }

    /// Estimates the bytes of the live path records of `node` from their number.
    pub(crate) fn live_path_bytes(&self, node: NodeId) -> u64 {
        let (Some(number), Some(author)) = (self.nodes.number(&node), self.author(node)) else {
            return 0;
        };
        let caches = self.caches();
        let rows = caches.iter().flat_map(|view| self.published(view.id, None));
        let live = rows.filter(|row| row.author == number).count() as u64;
        live * (author.derived.path_bytes / author.derived.path_records.max(1))
    }
}
