//! The startup phase of a mesh, before peers are connected.
//!
//! A path held by another node must not be reported missing in this phase, because Nix caches the
//! miss for an hour.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::network::Status;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::cluster::Mesh;

/// Whether this node has contacted the promptly reachable members since startup.
#[derive(Clone)]
pub(crate) struct Meeting(watch::Receiver<bool>);

impl Meeting {
    /// Returns an unfinished meeting and the sender that ends it.
    pub(super) fn new() -> (watch::Sender<bool>, Meeting) {
        let (end, is_over) = watch::channel(false);
        (end, Meeting(is_over))
    }

    pub(crate) fn is_over(&self) -> bool {
        *self.0.borrow()
    }

    /// Waits until the meeting ends, at most [`MEETING_MAX`].
    pub(crate) async fn over(&self) {
        // Fails when the mesh has ended.
        let _ = self.0.clone().wait_for(|is_over| *is_over).await;
    }
}

/// Waits until known members are connected and the logs have caught up, then sets `end`.
pub(super) async fn meet(mesh: Arc<Mesh>, end: watch::Sender<bool>) {
    let is_alone = mesh
        .view
        .members()
        .iter()
        .all(|member| member.node == mesh.me);
    // Members whose addresses changed are discovered, or dial in, a moment later.
    let has_met = move |status: &Status| status.tried_all && (is_alone || !status.peers.is_empty());
    let met = async {
        mesh.network.until(has_met).await;
        while !mesh.network.peers().is_empty() && !mesh.view.has_caught_up() {
            sleep(PAUSE).await;
        }
    };
    // Limit the wait for offline members.
    let _ = timeout(MEETING_MAX, met).await;
    end.send_replace(true);
}

const MEETING_MAX: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(10);
