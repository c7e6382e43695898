//! Delays misses during a member's first seconds, until its peers are connected and it has caught up with the logs.
//!
//! A path that another node has must not be reported missing in this phase, because Nix caches the miss for an hour.

use std::sync::atomic::Ordering;
use std::time::Duration;

use attic_p2p::network::NetworkStatus;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::cluster::context::ClusterContext;
use crate::cluster::network::peer_exchange::wait_for_members;

/// Tells lookups whether this node has contacted the promptly reachable members since startup.
#[derive(Clone)]
pub(crate) struct StartupSync(pub(crate) watch::Receiver<bool>);

impl StartupSync {
    pub(crate) fn is_over(&self) -> bool {
        *self.0.borrow()
    }

    pub(crate) async fn wait(&self) {
        // This fails only when the node has left the cluster.
        let _ = self.0.clone().wait_for(|is_over| *is_over).await;
    }

    /// Runs a lookup. If it misses during the sync, this waits for the end of the sync and runs it again.
    pub(crate) async fn look_up<T, E, F: Future<Output = Result<T, E>>>(
        &self,
        try_find: impl Fn() -> F,
    ) -> Result<T, E> {
        let was_over = self.is_over();
        let found = try_find().await;
        if found.is_ok() || was_over {
            return found;
        }
        self.wait().await;
        try_find().await
    }
}

/// Sets `done` once the known members are dialed, the logs have caught up, and the peers' peers have been tried too.
pub(crate) async fn run_startup_sync(context: ClusterContext, done: watch::Sender<bool>) {
    let ClusterContext { network, view, .. } = &context;
    let is_alone = view.is_only_member();
    // A failed dial is not final: members whose addresses changed are discovered, or dial in, a moment later.
    let synced = async {
        network
            .until(move |status: &NetworkStatus| {
                status.tried_all && (is_alone || !status.peers.is_empty())
            })
            .await;
        while !network.peers().is_empty() && !view.has_caught_up() {
            sleep(POLL_INTERVAL).await;
        }
        wait_for_members(&context).await;
        while is_awaiting_bucket(&context) {
            sleep(POLL_INTERVAL).await;
        }
    };
    // The timeout limits the wait for offline members.
    let _ = timeout(SYNC_MAX, synced).await;
    done.send_replace(true);
}

/// Returns whether the logs still have to be read from the bucket. The journals there matter only if a keeper is not
/// connected, and so cannot send the logs itself.
fn is_awaiting_bucket(context: &ClusterContext) -> bool {
    let bucket = context.bucket.as_ref();
    let keepers = context.view.other_keepers_with_bucket();
    bucket.is_some_and(|bucket| !bucket.has_read_journals.load(Ordering::Acquire))
        && !keepers.iter().all(|keeper| context.is_connected(keeper))
}

const SYNC_MAX: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
