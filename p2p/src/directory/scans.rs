//! Queries that scan all paths of a cache. They use the indexes, so that few records have to be read from the logs.
//!
//! A record counts if its author ever had the right to write the cache. Rights go by the cache's original name.

use std::collections::BTreeSet;

use attic_store::StorePathHash;

use crate::directory::Directory;
use crate::directory::position::RecordPosition;
use crate::ids::{CacheId, NodeId, RecordId};
use crate::log::{LogError, LogStore};
use crate::record::Record;

impl Directory {
    /// The ids of the published records that may refer to one of `paths`, in log order. The result can include
    /// superseded records and false positives, since each author's index of `referrers` is only approximate.
    pub fn referrer_candidates(
        &self,
        cache: CacheId,
        paths: &BTreeSet<StorePathHash>,
    ) -> Vec<RecordId> {
        let Some(config) = self.cache(cache) else {
            return Vec::new();
        };
        self.logged_referrer_candidates(cache, paths)
            .into_iter()
            .filter(|(by, position)| !self.is_removed(*by, *position, &config.genesis.name))
            .map(|(by, position)| self.dot(by, position))
            .collect()
    }

    /// Like `referrer_candidates`, but with the removed records, and each as its author and position.
    pub(super) fn logged_referrer_candidates(
        &self,
        cache: CacheId,
        paths: &BTreeSet<StorePathHash>,
    ) -> Vec<(u32, RecordPosition)> {
        let Some((number, config)) = self.live_cache(cache) else {
            return Vec::new();
        };
        let name = &config.genesis.name;
        let mut found = Vec::new();
        for (&by, author) in &self.authors {
            if author.derived.path_records == 0 || !self.was_ever_writer(self.nodes.name(by), name)
            {
                continue;
            }
            // The head of a split path lists no references, so `referrers` cannot find it, and every head is a
            // candidate.
            let candidates = author
                .derived
                .referrers
                .candidates(paths)
                .filter(|(record_cache, _)| *record_cache == number)
                .map(|(_, position)| *position)
                .chain(author.derived.parts.heads(cache));
            found.extend(candidates.map(|position| (by, position)));
        }
        found
    }

    /// Removes from `paths` those that a published path outside of `ignored` refers to. Fails if a log cannot be read.
    pub fn retain_unreferenced<L: LogStore>(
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
        for (&by, author) in &self.authors {
            if !self.was_ever_writer(self.nodes.name(by), name) {
                continue;
            }
            // Reads a candidate from the log. `None` if it is of another cache, removed, superseded or `ignored`.
            let look_up = |&(record_cache, position): &(u16, RecordPosition)| {
                if record_cache != number || self.is_removed(by, position, name) {
                    return Ok(None);
                }
                let Some(Record::Path(path)) = self.record(log, self.dot(by, position))? else {
                    return Ok(None);
                };
                let hash = *path.info.path.hash();
                let mut rows = self.path_rows(number, hash);
                let is_newest = rows.any(|row| (row.author, row.position) == (by, position));
                Ok((is_newest && !ignored.contains(&hash)).then_some(path.info))
            };
            let derived = &author.derived;
            derived.referrers.retain_unreferenced(paths, look_up)?;
            for head in derived.parts.heads(cache) {
                let info = look_up(&(number, head))?;
                for reference in info.iter().flat_map(|info| &info.references) {
                    paths.remove(reference.hash());
                }
            }
        }
        Ok(())
    }

    /// Estimates the bytes of the published path records of `node`, to tell whether compacting its log is worthwhile.
    pub(crate) fn live_path_bytes(&self, node: NodeId) -> u64 {
        let (Some(by), Some(author)) = (self.nodes.number(&node), self.author(node)) else {
            return 0;
        };
        let caches = self.caches();
        let rows = caches.iter().flat_map(|view| self.published(view.id, None));
        let live = rows.filter(|row| row.author == by).count() as u64;
        live * (author.derived.path_bytes / author.derived.path_records.max(1))
    }
}
