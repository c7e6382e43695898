//! Follows references backwards, and so reads only the paths that need a given one. Blocks on the disk.

use std::collections::{BTreeSet, HashSet};
use std::time::Instant;

use attic_p2p::ids::RecordId;
use attic_store::{PathInfo, StoreError, StorePath, StorePathHash};

use crate::caches::contents::CacheContents;

/// A breadth-first search from a path to all paths of its cache that need it.
pub(crate) struct ReferrerSearch<'a> {
    contents: &'a CacheContents<'a>,
    pub(crate) deadline: Option<Instant>,
    /// The paths that the last step has found.
    frontier: BTreeSet<StorePathHash>,
    pub(crate) found: HashSet<StorePathHash>,
    /// The records of the paths found so far, which need not be read again.
    read: HashSet<RecordId>,
}

impl<'a> ReferrerSearch<'a> {
    pub(crate) fn new(contents: &'a CacheContents<'a>, start: &StorePath) -> ReferrerSearch<'a> {
        Self::from_hashes(contents, BTreeSet::from([*start.hash()]))
    }

    pub(crate) fn from_hashes(
        contents: &'a CacheContents<'a>,
        start: BTreeSet<StorePathHash>,
    ) -> ReferrerSearch<'a> {
        ReferrerSearch {
            contents,
            deadline: None,
            found: start.iter().copied().collect(),
            frontier: start,
            read: HashSet::new(),
        }
    }

    /// Advances by one level: returns the new referrers of the frontier, which become the next frontier.
    pub(crate) fn step(&mut self) -> Result<Vec<StorePath>, StoreError> {
        let mut referrers = self.announced_referrers();
        let CacheContents { store, cache, .. } = self.contents;
        for hash in store.referrer_candidates(&cache.name, &self.frontier)? {
            if self.is_past_deadline() {
                break;
            }
            if !self.found.contains(&hash)
                && let Some(row) = store.listed_path(&cache.name, &hash)?
                && self.refers_to_frontier(&row.info)
            {
                self.found.insert(hash);
                referrers.push(row.info.path);
            }
        }
        self.frontier = referrers.iter().map(|path| *path.hash()).collect();
        Ok(referrers)
    }

    /// Returns the new referrers that members have announced. A candidate may be a false positive, or a superseded
    /// record, which `view.dots` no longer lists.
    fn announced_referrers(&mut self) -> Vec<StorePath> {
        let Some((id, view)) = &self.contents.shared else {
            return Vec::new();
        };
        let frontier = &self.frontier;
        let candidates = view.directory().referrer_candidates(*id, frontier);
        let mut referrers = Vec::new();
        for dot in candidates {
            if self.is_past_deadline() {
                break;
            }
            if !self.read.contains(&dot)
                && let Some(record) = view.path_at(dot)
                && self.refers_to_frontier(&record.info)
            {
                self.read.insert(dot);
                let path = record.info.path;
                if view.dots(*id, path.hash()).contains(&dot) && self.found.insert(*path.hash()) {
                    referrers.push(path);
                }
            }
        }
        referrers
    }

    fn refers_to_frontier(&self, info: &PathInfo) -> bool {
        let mut references = info.references.iter();
        references.any(|path| self.frontier.contains(path.hash()))
    }

    pub(crate) fn is_past_deadline(&self) -> bool {
        self.deadline
            .is_some_and(|deadline| Instant::now() >= deadline)
    }
}
