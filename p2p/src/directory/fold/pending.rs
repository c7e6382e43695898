//! Applies *pending* checkpoints. A checkpoint replaces a log with its live records. It is pending while it is complete
//! but waits for other logs to be folded (applied to the directory).
//!
//! Two checkpoints may depend on each other after their predecessors were deleted everywhere. They must then take
//! effect together, as the largest set of checkpoints that depend only on folded segments and on each other.

use std::collections::BTreeSet;
use std::mem::take;

use crate::directory::Directory;
use crate::directory::author::CheckpointParts;
use crate::directory::changes::Folded;
use crate::ids::NodeId;
use crate::log::{Log, LogError};

impl Directory {
    /// Drops the logs that no longer count, and folds everything whose dependencies are now met. Returns the changes
    /// since the last call.
    pub(super) fn settle(&mut self, log: &mut dyn Log) -> Result<Folded, LogError> {
        let mut moved = true;
        while moved {
            self.enforce(log)?;
            moved = self.enact_pending(log)?;
            moved |= self.replay_unfolded(log, 0)?;
            if !moved {
                moved = self.replay_unfolded(log, 1)?;
            }
        }
        let changes = take(&mut self.changes);
        let enacted = take(&mut self.enacted);
        let start = |node: NodeId| Some((node, self.author(node)?.base.as_ref()?.start));
        Ok(Folded {
            changes: changes.list(),
            obsolete_before: enacted.into_iter().filter_map(start).collect(),
        })
    }

    /// Retries stored segments that could not be folded. In each log, later checkpoints may replace up to `checkpoints`
    /// pending ones. Returns whether any log moved.
    fn replay_unfolded(&mut self, log: &dyn Log, checkpoints: u32) -> Result<bool, LogError> {
        let mut moved = false;
        for node in self.unfolded.clone() {
            let before = self.next_wanted(node);
            self.replay_replacing(node, log, checkpoints)?;
            moved |= self.next_wanted(node) > before;
            if self.next_wanted(node) > log.last_seq(node) {
                self.unfolded.remove(&node);
            }
        }
        Ok(moved)
    }

    pub(super) fn has_pending(&self, node: NodeId) -> bool {
        self.author(node)
            .is_some_and(|author| author.pending().is_some())
    }

    /// Applies the checkpoints that wait for nothing but each other, and folds the segments after
    /// them. Returns whether there were any.
    pub(super) fn enact_pending(&mut self, log: &dyn Log) -> Result<bool, LogError> {
        self.pending.retain(|number| {
            let author = self.authors.get(number);
            author.is_some_and(|author| author.pending().is_some())
        });
        let mut ready: Vec<_> = self.pending.iter().copied().collect();
        let mut before = Vec::new();
        while ready != before {
            before.clone_from(&ready);
            ready.retain(|number| self.can_enact(*number, &before));
        }
        self.enact(&ready, log)?;
        for number in &ready {
            self.resume(self.nodes.name(*number), log)?;
        }
        Ok(!ready.is_empty())
    }

    /// Replaces the contributions of these authors with their pending checkpoints.
    pub(super) fn enact(&mut self, numbers: &[u32], log: &dyn Log) -> Result<(), LogError> {
        // All checkpoints are applied before any is folded, because they depend on each other.
        for number in numbers {
            if let Some(author) = self.authors.get_mut(number) {
                author.enact();
                self.enacted.insert(self.nodes.name(*number));
            }
        }
        for number in numbers {
            self.clear(&BTreeSet::from([*number]));
            let node = self.nodes.name(*number);
            for seq in self.first_needed(node)..=self.seq(node) {
                if let Some(segment) = log.segment(node, seq)? {
                    self.fold_segment(*number, &segment, log);
                }
            }
        }
        Ok(())
    }

    /// Whether the dependencies of an author's pending checkpoint are met once the checkpoints of the authors in
    /// `applied_with` take effect too. That list must be sorted.
    pub(super) fn can_enact(&self, number: u32, with: &[u32]) -> bool {
        let pending = |number: u32| self.authors.get(&number)?.pending();
        pending(number).is_some_and(|run| {
            run.needs.iter().all(|(node, need)| {
                let other = self
                    .nodes
                    .number(node)
                    .filter(|other| with.binary_search(other).is_ok());
                let end = other.and_then(pending).map(CheckpointParts::end);
                self.has_received(*node, need.received)
                    && (self.has_folded(*node, need.folded) || end >= Some(need.folded))
            })
        })
    }
}
