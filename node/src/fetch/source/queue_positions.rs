//! Keeps this node in the [queues](crate::cluster::exchange::speed_test_queue) of the neighbours from which it fetches.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::ids::NodeId;
use attic_p2p::network::RequestError;
use parking_lot::Mutex;

use crate::cluster::context::ClusterContext;
use crate::cluster::exchange::speed_test_queue::SpeedTestPosition;
use crate::cluster::network::call::CallError;
use crate::cluster::network::request::JoinSpeedTestQueue;
use crate::sys::task::spawn;

/// This node's position at each member. There is at most one open query for each.
pub(crate) struct QueuePositions {
    context: ClusterContext,
    entries: Mutex<BTreeMap<NodeId, QueueEntry>>,
}

#[derive(Default)]
struct QueueEntry {
    position: Option<SpeedTestPosition>,
    replied_at: Option<Instant>,
    is_querying: bool,
}

impl QueuePositions {
    pub(crate) fn new(context: ClusterContext) -> Arc<Self> {
        let entries = Mutex::default();
        Arc::new(Self { context, entries })
    }

    /// Returns the latest position, or `None` before the first reply. This node stays in the queue while it calls this.
    pub(super) fn at(self: &Arc<Self>, holder: NodeId) -> Option<SpeedTestPosition> {
        let mut entries = self.entries.lock();
        let entry = entries.entry(holder).or_default();
        let is_due = entry
            .replied_at
            .is_none_or(|at| at.elapsed() >= QUERY_EVERY);
        if is_due && !std::mem::replace(&mut entry.is_querying, true) {
            spawn(Arc::clone(self).query(holder, entry.position));
        }
        entry.position
    }

    async fn query(self: Arc<Self>, holder: NodeId, last: Option<SpeedTestPosition>) {
        let position = match self.context.call(holder, JoinSpeedTestQueue).await {
            Ok(position) => Some(position),
            // A busy member drops the query. Until it has replied once, it counts as serving only this node.
            Err(CallError::Request(RequestError::Failed)) => Some(last.unwrap_or_default()),
            // Queries time out when the Wi-Fi is congested, which does not mean that the others have left.
            Err(_) => last,
        };
        let entry = QueueEntry {
            position,
            replied_at: Some(Instant::now()),
            is_querying: false,
        };
        self.entries.lock().insert(holder, entry);
    }
}

/// The first speed test begins after 0.3 s, and needs a position that is younger than that.
const QUERY_EVERY: Duration = Duration::from_millis(200);
