//! Keeps the index of the bucket up to date.

use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::ids::NodeId;
use attic_store::Backoff;
use tokio::time::{sleep, timeout};

use crate::bucket::SharedBucket;
use crate::bucket::outage::Access;
use crate::cluster::directory::events::ClusterEvent;
use crate::cluster::network::context::ClusterContext;
use crate::durable::backlog::Backlog;

pub(crate) async fn update_index(
    shared: Arc<SharedBucket>,
    context: ClusterContext,
    backlog: Arc<Backlog>,
) {
    let mut failures = 0;
    while let Err(error) = shared.skip_journals(&other_keepers(&context)).await {
        shared
            .outage
            .record_failure(&shared.name, Access::Read, &error);
        sleep(BACKOFF.pause(failures)).await;
        failures += 1;
    }
    shared.outage.record_success(&shared.name, Access::Read);
    let objects = shared.index.len();
    tracing::debug!(bucket = shared.name, objects, "indexed the bucket");
    context.events.send(ClusterEvent::HoldersChanged);
    let mut listed = Instant::now();
    let mut is_down = false;
    loop {
        // Fetches skip an unreachable bucket, so this task has to detect its recovery.
        let every = if is_down {
            LOOK_AFTER_FAILURE
        } else {
            REFRESH_EVERY
        };
        let _ = timeout(every, shared.refresh_due.notified()).await;
        // Announcements come in bursts, so wait for more. An index miss ends the wait.
        let _ = timeout(REFRESH_PAUSE, shared.missed.notified()).await;
        let keepers = other_keepers(&context);
        let was_down = is_down;
        let outcome = if listed.elapsed() < LIST_EVERY {
            shared.index_new(&keepers).await
        } else {
            listed = Instant::now();
            shared.skip_journals(&keepers).await
        };
        is_down = outcome.is_err();
        match outcome {
            Ok(()) => {
                shared.outage.record_success(&shared.name, Access::Read);
                if was_down {
                    backlog.retry();
                }
                context.events.send(ClusterEvent::HoldersChanged);
            }
            Err(error) => shared
                .outage
                .record_failure(&shared.name, Access::Read, &error),
        }
    }
}

fn other_keepers(context: &ClusterContext) -> Vec<NodeId> {
    let mut keepers = context.view.keepers();
    keepers.retain(|node| *node != context.me);
    keepers
}

/// Backoff after a failed listing.
const BACKOFF: Backoff = Backoff {
    first: Duration::from_secs(1),
    max: Duration::from_secs(10),
};
/// Poll interval during an outage.
const LOOK_AFTER_FAILURE: Duration = Duration::from_secs(5);
/// Poll interval for journals when no announcement arrives.
const REFRESH_EVERY: Duration = Duration::from_secs(5 * 60);
const REFRESH_PAUSE: Duration = Duration::from_millis(300);
/// How often all packs are listed.
const LIST_EVERY: Duration = Duration::from_secs(60 * 60);
