//! Drops the logs of the ended CI jobs that a [`Record::Forget`] names.
//!
//! A removal waits for the log of the record that it cancels. If that log was dropped, it never arrives, and the
//! `Forget` record that says so may be queued behind the removal. `Forget` therefore works in two steps. As soon as a
//! node sees the record, the named jobs are marked as `announced`, and nothing waits for their logs. The logs are
//! dropped only when the record is folded, which is after the administrator's copies of their live records.

use std::collections::BTreeSet;
use std::mem::take;

use crate::directory::Directory;
use crate::directory::changes::{DirectoryChange, FoldResult};
use crate::ids::NodeId;
use crate::log::{LogError, LogStore};
use crate::record::{LogPosition, Record, kind};
use crate::segment::Segment;

impl Directory {
    /// Whether `node` was a CI job or a former member, and its log is dropped for good.
    pub fn is_forgotten(&self, node: NodeId) -> bool {
        !self.forgotten.lists_from(node).is_empty()
    }

    /// All [forgotten](Self::is_forgotten) nodes, ascending.
    pub fn forgotten_jobs(&self) -> impl Iterator<Item = NodeId> {
        self.forgotten.nodes()
    }

    /// Stops waiting for the logs that a `Forget` record in `segment` names, and folds what waited for them. `None` if
    /// it names no new one. The record has its own signature, so the segment need not be verified.
    pub(crate) fn preview_forgets(
        &mut self,
        segment: &Segment,
        log: &mut dyn LogStore,
    ) -> Result<Option<FoldResult>, LogError> {
        if !self.mark_soon_forgotten(segment) {
            return Ok(None);
        }
        self.finish_fold(log).map(Some)
    }

    /// Calls `mark_soon_forgotten` for the segments that are stored but not folded. True if one names a new log.
    pub(super) fn preview_stored_forgets(&mut self, log: &dyn LogStore) -> Result<bool, LogError> {
        let mut is_new = false;
        for node in log.nodes() {
            let mut next = Some(self.seq(node) + 1);
            while let Some(seq) = next.and_then(|from| log.first_seq_from(node, from)) {
                next = seq.checked_add(1);
                if let Some(segment) = log.segment(node, seq)? {
                    is_new |= self.mark_soon_forgotten(&segment);
                }
            }
        }
        Ok(is_new)
    }

    fn mark_soon_forgotten(&mut self, segment: &Segment) -> bool {
        let mut is_new = false;
        for entry in segment.entries() {
            if entry.record.kind == kind::FORGET
                && let Record::Forget(signed) = entry.record.decode()
                && let Some(nodes) = signed.check(&self.genesis)
            {
                for node in nodes {
                    is_new |= !self.is_forgotten(*node) && self.forgotten.announced.insert(*node);
                }
            }
        }
        is_new
    }

    /// Returns the segments with the `Forget` records for `node` and for later jobs, for a peer that has missed them.
    pub(crate) fn segments_that_forget(&self, node: NodeId) -> impl Iterator<Item = LogPosition> {
        let segments = self.forgotten.lists_from(node).iter().filter_map(|list| {
            let (author, position) = list.carriers.first_key_value()?;
            Some(LogPosition {
                node: self.nodes.name(*author),
                seq: self.authors.get(author)?.segment_of(*position)?,
            })
        });
        let mut last = None;
        segments.filter(move |segment| last.replace(*segment) != Some(*segment))
    }

    /// A checkpoint of `author` may omit removals of the forgotten `node`'s records only if every member folds the
    /// `Forget` record first. Returns the position that the checkpoint must wait for: the end of another log's
    /// checkpoint that contains the record, or 0 if the author's own log has it. Waiting for any other position could
    /// deadlock, so otherwise this returns `None`, and the removals must be kept.
    pub(in crate::directory) fn checkpoint_that_forgets(
        &self,
        node: NodeId,
        author: u32,
    ) -> Option<LogPosition> {
        let list = self.forgotten.lists_from(node).first()?;
        list.carriers.iter().find_map(|(carrier, position)| {
            let node = self.nodes.name(*carrier);
            if *carrier == author {
                return Some(LogPosition { node, seq: 0 });
            }
            let base = self.authors.get(carrier)?.base.as_ref()?;
            (u64::from(position.seq) < base.start).then(|| LogPosition {
                node,
                seq: base.end(),
            })
        })
    }

    /// Drops the logs of the newly forgotten nodes, the cache keys granted to them, and the rows in which another
    /// member has removed one of their records or declared it durable.
    pub(super) fn drop_forgotten(&mut self, log: &mut dyn LogStore) -> Result<(), LogError> {
        let nodes: BTreeSet<NodeId> = take(&mut self.forgotten.to_drop).into_iter().collect();
        if nodes.is_empty() {
            return Ok(());
        }
        let number_of = |node: &NodeId| self.nodes.number(node);
        let numbers: BTreeSet<u32> = nodes.iter().filter_map(number_of).collect();
        if self.authors.keys().any(|number| numbers.contains(number)) {
            self.clear_authors(&numbers);
            self.authors.retain(|number, _| !numbers.contains(number));
        }
        if !numbers.is_empty() {
            self.removals.retain(|row| !numbers.contains(&row.author));
            self.durable.retain(|row| !numbers.contains(&row.author));
        }
        self.grants.retain(|(_, node, _)| !nodes.contains(node));
        for node in nodes {
            self.changes.add(DirectoryChange::Member(node));
            self.nodes.release(&node);
            log.forget(node)?;
        }
        Ok(())
    }
}
