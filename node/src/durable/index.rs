//! Keeps the index of the bucket up to date.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::NodeId;
use attic_store::Backoff;
use tokio::time::{Instant, timeout};

use crate::bucket::outage::Access;
use crate::cluster::directory::events::ClusterEvent;
use crate::cluster::network::context::ClusterContext;
use crate::durable::write_behind::WriteBehind;
use crate::sys::worker::Worker;

/// A bucket that cannot be read shows as an outage, and is no failure of this job.
pub(super) struct Indexer {
    writer: Arc<WriteBehind>,
    /// `None` until the first listing has succeeded.
    listed_at: Option<Instant>,
    /// Attempts in a row that have failed.
    failures: u32,
}

impl Indexer {
    pub(super) fn new(writer: &Arc<WriteBehind>) -> Indexer {
        Indexer {
            writer: Arc::clone(writer),
            listed_at: None,
            failures: 0,
        }
    }
}

impl Worker for Indexer {
    type Error = Infallible;

    fn name(&self) -> &'static str {
        "bucket indexer"
    }

    async fn step(&mut self) -> Result<Duration, Infallible> {
        let WriteBehind {
            bucket,
            context,
            backlog,
            ..
        } = &*self.writer;
        if self.listed_at.is_some() {
            // Announcements come in bursts, so wait for more. An index miss ends the wait.
            let _ = timeout(REFRESH_PAUSE, bucket.missed.notified()).await;
        }
        let keepers = other_keepers(context);
        let begun = Instant::now();
        let lists_all = self.listed_at.is_none_or(|at| at.elapsed() >= LIST_EVERY);
        let outcome = if lists_all {
            bucket.skip_journals(&keepers).await
        } else {
            bucket.index_new(&keepers).await
        };
        // A later listing that fails is not repeated before its next turn.
        if lists_all && (outcome.is_ok() || self.listed_at.is_some()) {
            self.listed_at = Some(begun);
        }
        if let Err(error) = outcome {
            bucket
                .outage
                .record_failure(&bucket.name, Access::Read, &error);
            self.failures += 1;
            // Fetches skip an unreachable bucket, so this job has to detect its recovery.
            return Ok(BACKOFF.pause(self.failures - 1));
        }
        bucket.outage.record_success(&bucket.name, Access::Read);
        if std::mem::take(&mut self.failures) > 0 {
            backlog.retry();
        }
        context.events.send(ClusterEvent::HoldersChanged);
        Ok(REFRESH_EVERY)
    }

    async fn woken(&mut self) {
        if self.listed_at.is_none() {
            return std::future::pending().await;
        }
        self.writer.bucket.refresh_due.notified().await;
    }
}

fn other_keepers(context: &ClusterContext) -> Vec<NodeId> {
    let mut keepers = context.view.keepers();
    keepers.retain(|node| *node != context.me);
    keepers
}

/// The pauses during an outage.
const BACKOFF: Backoff = Backoff {
    first: Duration::from_secs(1),
    max: Duration::from_secs(5),
};
/// Poll interval for journals when no announcement arrives.
const REFRESH_EVERY: Duration = Duration::from_secs(5 * 60);
const REFRESH_PAUSE: Duration = Duration::from_millis(300);
/// How often all packs are listed.
const LIST_EVERY: Duration = Duration::from_secs(60 * 60);
