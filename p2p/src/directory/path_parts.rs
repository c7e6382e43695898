//! Indexes the parts of paths that are too long for one record. The parts come first in the log, and their head
//! follows. See [`PathRecord::into_records`].

use std::collections::BTreeMap;

use crate::directory::position::RecordPosition;
use crate::ids::CacheId;
use crate::record::{PathPart, PathRecord};

/// The parts in one author's log.
#[derive(Clone, Debug, Default)]
pub(crate) struct PathPartIndex {
    /// Parts whose head has not followed yet.
    pending: Vec<RecordPosition>,
    /// The cache and the parts of each head that is not superseded.
    pub(super) by_head: BTreeMap<RecordPosition, (CacheId, Vec<RecordPosition>)>,
}

impl PathPartIndex {
    /// Adds a part. `None` if it is out of order or over the limit.
    pub(super) fn add(&mut self, position: RecordPosition, part: &PathPart) -> Option<()> {
        let index = usize::from(part.index);
        if index == 0 {
            // The author may have crashed before it wrote the previous head.
            self.pending.clear();
        }
        let is_next = index == self.pending.len() && index < PathPart::COUNT_MAX;
        is_next.then(|| self.pending.push(position))
    }

    /// Assigns the pending parts to a path if it is a head, and drops the parts of the record that it supersedes.
    pub(super) fn add_path(
        &mut self,
        position: RecordPosition,
        path: &PathRecord,
        supersedes: Option<RecordPosition>,
    ) {
        if let Some(older) = supersedes {
            self.by_head.remove(&older);
        }
        let parts = std::mem::take(&mut self.pending);
        if !parts.is_empty() && path.info.signatures.is_empty() {
            self.by_head.insert(position, (path.cache, parts));
        }
    }

    /// The heads of a cache's long paths. A head has no references, so a search for referrers must read these in full.
    pub(super) fn heads(&self, cache: CacheId) -> impl Iterator<Item = RecordPosition> {
        let of_cache = self.by_head.iter().filter(move |(_, (of, _))| *of == cache);
        of_cache.map(|(head, _)| *head)
    }

    /// Whether a checkpoint must keep a part: its head is still to be written, or is neither superseded nor removed.
    pub(super) fn is_live(
        &self,
        part: RecordPosition,
        is_removed: impl Fn(RecordPosition, CacheId) -> bool,
    ) -> bool {
        let next_head = self.by_head.range(part..).next();
        self.pending.contains(&part)
            || next_head.is_some_and(|(head, (cache, parts))| {
                parts.contains(&part) && !is_removed(*head, *cache)
            })
    }
}
