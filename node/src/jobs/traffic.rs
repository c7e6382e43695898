//! Saves the node's traffic totals to disk every minute, so that a crash loses at most a minute of them.

use std::sync::Arc;
use std::time::Duration;

use crate::local_node::LocalNode;
use crate::sys::clock::unix_now;
use crate::sys::log::chain;
use crate::sys::task::blocking;
use crate::sys::worker::Worker;

pub(super) struct TrafficSaver(pub(super) Arc<LocalNode>);

impl Worker for TrafficSaver {
    type Error = !;

    fn name(&self) -> &'static str {
        "traffic saver"
    }

    async fn step(&mut self) -> Result<Duration, !> {
        save_traffic(Arc::clone(&self.0)).await;
        Ok(Duration::from_secs(60))
    }
}

pub(crate) async fn save_traffic(local: Arc<LocalNode>) {
    // The usual cause is a full disk, which is reported elsewhere.
    if let Err(error) = blocking(move || local.traffic.save(&local.metrics, unix_now())).await {
        tracing::debug!(cause = chain(&error), "the traffic totals were not saved");
    }
}
