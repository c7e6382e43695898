//! Writes rows by group commit: the rows of concurrent callers share one sync. Rows are first made durable in the
//! packs, and then applied to the index.

use std::sync::mpsc::sync_channel;

use crate::error::{Result, StoreError};
use crate::record::{MetadataChange, MetadataRow};
use crate::store::append::RecordAppender;
use crate::store::commit_queue::PendingCommit;
use crate::store::inner::StoreInner;

impl StoreInner {
    /// Numbers, stores and applies rows, in order. They are durable when this returns.
    /// After an error, none or some of the rows are stored, and a retry is safe.
    pub(crate) fn commit(&self, changes: Vec<MetadataChange>) -> Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        let (done, outcome) = sync_channel(1);
        let batch = PendingCommit { changes, done };
        self.commits.waiting.lock().push(batch);
        let committing = self.commits.committing.lock();
        // The previous holder of the lock may have committed this batch. Otherwise this caller commits all that wait.
        if let Ok(outcome) = outcome.try_recv() {
            return outcome;
        }
        let batches = std::mem::take(&mut *self.commits.waiting.lock());
        self.commit_together(batches);
        drop(committing);
        outcome
            .recv()
            .expect("the batch was in the queue, and every batch taken is answered")
    }

    /// Commits the changes that `read` takes from the index, with no other commit in between.
    pub(crate) fn commit_exclusively(
        &self,
        read: impl FnOnce() -> Result<Vec<MetadataChange>>,
    ) -> Result<()> {
        let _committing = self.commits.committing.lock();
        let changes = read()?;
        if changes.is_empty() {
            return Ok(());
        }
        let (done, outcome) = sync_channel(1);
        self.commit_together(vec![PendingCommit { changes, done }]);
        outcome.recv().expect("every batch is answered")
    }

    /// Stores and applies a row without a sync, and without waiting for a commit. Until the next sync, a loss of power
    /// may take the row from the packs, the index or both, so it must be harmless in each case.
    pub(crate) fn write_unsynced(&self, change: MetadataChange) -> Result<()> {
        self.writable_index()?
            .reserve_space(change.len_estimate())?;
        let seq = self.seq.next()?;
        let row = MetadataRow { seq, change };
        let mut appender = RecordAppender::new(self);
        appender.row(&row)?;
        self.index()?.apply(&row)?;
        appender.seal_if_full()
    }

    fn commit_together(&self, batches: Vec<PendingCommit>) {
        // Chunks and manifests are synced before the rows that depend on them.
        let mut appender = RecordAppender::new(self);
        if let Err(error) = self.reserve_space_for(&batches).and_then(|()| self.sync()) {
            return fail_all(batches, error);
        }
        let store = |batch| self.store_rows(&mut appender, batch);
        let stored: Vec<Result<Vec<MetadataRow>>> = batches.iter().map(store).collect();
        if let Err(error) = self.sync() {
            return fail_all(batches, error);
        }
        for (batch, rows) in batches.iter().zip(stored) {
            let outcome = rows.and_then(|rows| {
                let index = self.index()?;
                rows.iter().try_for_each(|row| index.apply(row))
            });
            // This fails only if the caller is gone.
            let _ = batch.done.send(outcome);
        }
        // A full pack is sealed only now, because that marks all its rows as applied.
        if let Err(error) = appender.seal_if_full() {
            tracing::warn!(%error, "sealing a pack failed; it is tried again later");
        }
    }

    fn reserve_space_for(&self, batches: &[PendingCommit]) -> Result<()> {
        let changes = || batches.iter().flat_map(|batch| &batch.changes);
        let len = changes().map(MetadataChange::len_estimate).sum();
        let index = self.writable_index()?;
        // Removals may use more of the index's disk reserve, so that they still work on a full disk.
        if changes().all(MetadataChange::is_removal) {
            index.reserve_space_for_removal(len)
        } else {
            index.reserve_space(len)
        }
    }

    fn store_rows(
        &self,
        out: &mut RecordAppender<'_>,
        batch: &PendingCommit,
    ) -> Result<Vec<MetadataRow>> {
        let mut rows = Vec::with_capacity(batch.changes.len());
        for change in batch.changes.iter().cloned() {
            let seq = self.seq.next()?;
            rows.push(MetadataRow { seq, change });
        }
        rows.iter().try_for_each(|row| out.row(row))?;
        Ok(rows)
    }
}

/// Sends every caller a copy of the error. It cannot be cloned, so all but `NoSpace` become an I/O error with its text.
fn fail_all(batches: Vec<PendingCommit>, error: StoreError) {
    let copy_error = |error: &StoreError| match error {
        StoreError::NoSpace { what, cap, .. } => StoreError::no_space(what.clone(), *cap),
        other => StoreError::Io {
            action: "commit rows to",
            path: "packs".into(),
            source: std::io::Error::other(other.to_string()),
        },
    };
    for batch in batches {
        let _ = batch.done.send(Err(copy_error(&error)));
    }
}
