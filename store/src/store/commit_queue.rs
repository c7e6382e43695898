//! The queue in which the metadata changes of concurrent callers wait to be written and synced together.

use std::sync::mpsc::SyncSender;

use crate::error::Result;
use crate::lock::Mutex;
use crate::record::MetadataChange;

/// The caller that gets the `committing` lock commits everything in `waiting`. The others find their result in their
/// `done` channel when they get the lock. Concurrent callers thus share the cost of syncing, without a timer.
#[derive(Default)]
pub(super) struct CommitQueue {
    pub(super) waiting: Mutex<Vec<PendingCommit>>,
    pub(super) committing: Mutex<()>,
}

pub(super) struct PendingCommit {
    pub(super) changes: Vec<MetadataChange>,
    pub(super) done: SyncSender<Result<()>>,
}
