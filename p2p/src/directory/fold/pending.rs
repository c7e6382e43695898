//! Applies pending checkpoints.
//!
//! A checkpoint is *pending* while all its segments are here, but it still waits for other logs. Two checkpoints may
//! wait for each other, if the older segments that would have satisfied them were deleted everywhere. Such checkpoints
//! are applied together.

use std::collections::BTreeSet;
use std::mem::take;

use crate::directory::Directory;
use crate::directory::author::CheckpointParts;
use crate::directory::changes::FoldResult;
use crate::ids::NodeId;
use crate::log::{LogError, LogStore};

impl Directory {
    /// Drops the logs that no longer count, as after a revocation, and folds everything whose dependencies are now met.
    /// Returns the changes since the last call, and where each newly applied checkpoint starts.
    pub(super) fn finish_fold(&mut self, log: &mut dyn LogStore) -> Result<FoldResult, LogError> {
        let mut has_advanced = true;
        while has_advanced {
            self.drop_void_logs(log)?;
            has_advanced = self.apply_pending(log)?;
            // The `0` keeps all pending checkpoints. Only if nothing else moves may each log skip one for a later one.
            has_advanced |= self.replay_unfolded(log, 0)?;
            if !has_advanced {
                has_advanced = self.replay_unfolded(log, 1)?;
            }
        }
        let changes = take(&mut self.changes);
        let checkpointed = take(&mut self.checkpointed);
        let start = |node: NodeId| Some((node, self.author(node)?.base.as_ref()?.start));
        Ok(FoldResult {
            changes: changes.into_list(),
            obsolete_before: checkpointed.into_iter().filter_map(start).collect(),
        })
    }

    /// Retries stored segments that could not be folded. In each log, up to `skips_max` pending checkpoints may be
    /// skipped in favour of later ones. Returns whether any log moved.
    fn replay_unfolded(&mut self, log: &dyn LogStore, skips_max: u32) -> Result<bool, LogError> {
        let mut has_advanced = false;
        for node in self.unfolded.clone() {
            let before = self.next_missing_seq(node);
            self.replay_replacing(node, log, skips_max)?;
            has_advanced |= self.next_missing_seq(node) > before;
            if self.next_missing_seq(node) > log.last_seq(node) {
                self.unfolded.remove(&node);
            }
        }
        Ok(has_advanced)
    }

    pub(super) fn has_pending_checkpoint(&self, node: NodeId) -> bool {
        self.author(node)
            .is_some_and(|author| author.pending_checkpoint().is_some())
    }

    /// Applies the checkpoints that wait only for each other, if any, and folds the later segments. Returns whether it
    /// has applied one.
    pub(super) fn apply_pending(&mut self, log: &dyn LogStore) -> Result<bool, LogError> {
        self.pending_checkpoints.retain(|number| {
            let author = self.authors.get(number);
            author.is_some_and(|author| author.pending_checkpoint().is_some())
        });
        // Start with all, and strike out those that need one outside the set, until the set stays the same.
        let mut ready: Vec<_> = self.pending_checkpoints.iter().copied().collect();
        let mut before = Vec::new();
        while ready != before {
            before.clone_from(&ready);
            ready.retain(|number| self.may_apply_checkpoint(*number, &before));
        }
        self.apply_checkpoints(&ready, log)?;
        for number in &ready {
            self.resume(self.nodes.name(*number), log)?;
        }
        Ok(!ready.is_empty())
    }

    /// Replaces all that these authors (by node number) have added to the directory with their pending checkpoints.
    pub(super) fn apply_checkpoints(
        &mut self,
        numbers: &[u32],
        log: &dyn LogStore,
    ) -> Result<(), LogError> {
        // First every log switches to its checkpoint, because the records of one may refer to those of another. Only
        // then is each author's old state cleared, and rebuilt by folding the checkpoint's segments.
        for number in numbers {
            if let Some(author) = self.authors.get_mut(number) {
                author.apply_checkpoint();
                self.checkpointed.insert(self.nodes.name(*number));
            }
        }
        for number in numbers {
            self.clear_authors(&BTreeSet::from([*number]));
            let node = self.nodes.name(*number);
            for seq in self.first_needed_seq(node)..=self.seq(node) {
                if let Some(segment) = log.segment(node, seq)? {
                    self.fold_segment(*number, &segment, log);
                }
            }
        }
        Ok(())
    }

    /// Whether an author's pending checkpoint may be applied together with those of the sorted authors `applied_with`.
    ///
    /// It can depend on another log in two ways. If it removes a record of that log, the record must be `received`. If
    /// it omits a removal because that log's checkpoint has dropped the record, the record would come back without
    /// that checkpoint. So that one must be `folded` already, or be applied along with this one.
    pub(super) fn may_apply_checkpoint(&self, number: u32, applied_with: &[u32]) -> bool {
        let pending = |number: u32| self.authors.get(&number)?.pending_checkpoint();
        pending(number).is_some_and(|checkpoint| {
            checkpoint.needs.iter().all(|(node, dependency)| {
                let is_applied_too = |other: &u32| applied_with.binary_search(other).is_ok();
                let other = self.nodes.number(node).filter(is_applied_too);
                let end = other.and_then(pending).map(CheckpointParts::end);
                self.has_received(*node, dependency.received)
                    && (self.has_folded(*node, dependency.folded) || end >= Some(dependency.folded))
            })
        })
    }
}
