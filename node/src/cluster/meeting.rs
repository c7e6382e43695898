//! The startup phase of a mesh, before peers are connected.
//!
//! A path held by another node must not be reported missing in this phase, because Nix caches the
//! miss for an hour.

use std::time::Duration;

use attic_p2p::network::{Network, Status};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::cluster::view::DirectoryView;

/// Whether this node has contacted the promptly reachable members since startup.
#[derive(Clone)]
pub(crate) struct Meeting(pub(super) watch::Receiver<bool>);

impl Meeting {
    pub(crate) fn is_over(&self) -> bool {
        *self.0.borrow()
    }

    /// Looks something up. After a miss during the meeting, waits for its end and looks again.
    pub(super) async fn look_up<T, F: Future<Output = Option<T>>>(
        &self,
        look: impl Fn() -> F,
    ) -> Option<T> {
        let was_over = self.is_over();
        let found = look().await;
        if found.is_some() || was_over {
            return found;
        }
        // Fails when the mesh has ended.
        let _ = self.0.clone().wait_for(|is_over| *is_over).await;
        look().await
    }
}

/// Waits until known members are connected and the logs have caught up, then sets `end`.
pub(super) async fn meet(network: Network, view: DirectoryView, end: watch::Sender<bool>) {
    let is_alone = view.is_only_member();
    // Members whose addresses changed are discovered, or dial in, a moment later.
    let has_met = move |status: &Status| status.tried_all && (is_alone || !status.peers.is_empty());
    let met = async {
        network.until(has_met).await;
        while !network.peers().is_empty() && !view.has_caught_up() {
            sleep(PAUSE).await;
        }
    };
    // Limit the wait for offline members.
    let _ = timeout(MEETING_MAX, met).await;
    end.send_replace(true);
}

const MEETING_MAX: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(10);
