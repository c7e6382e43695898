//! What the node keeps while it enters or leaves a cluster.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio_util::sync::CancellationToken;

use crate::service::members::progress::ProgressBoard;

#[derive(Default)]
pub(crate) struct MembershipChanges {
    /// Held while the node enters or leaves a cluster.
    pub(crate) change: Arc<tokio::sync::Mutex<()>>,
    /// Cancelled to end the waits of all joins that have begun so far.
    pub(super) join_waits: Mutex<CancellationToken>,
    /// Why parts of the configuration are not applied yet.
    pub(crate) unapplied: Mutex<Vec<String>>,
    pub(crate) progress: ProgressBoard,
}

impl MembershipChanges {
    /// Cancels the joins that wait for a member to dial them. Such a join holds `change` even when its client is
    /// gone, and must yield to a later command or to the shutdown.
    pub(crate) fn end_join_waits(&self) {
        std::mem::take(&mut *self.join_waits.lock()).cancel();
    }

    /// Locks `change` for a command that takes this node into a cluster, after cancelling any join that only waits.
    pub(crate) async fn preempt(&self) -> OwnedMutexGuard<()> {
        self.end_join_waits();
        Arc::clone(&self.change).lock_owned().await
    }
}
