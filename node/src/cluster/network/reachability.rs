//! Tells the sources of NARs which members respond and which are worth waiting for, and tries to regain contact with
//! those. All of it comes from each member's [`PeerLink`](attic_p2p::link::PeerLink).

use std::time::Duration;

use attic_p2p::ids::NodeId;
use attic_p2p::link::{PROBE_INTERVAL, Reachability};
use tokio::time::{sleep, timeout};

use crate::cluster::context::ClusterContext;
use crate::cluster::network::request::ReadClock;
use crate::sys::task::spawn;

impl ClusterContext {
    /// Nobody waits for a member that has left or is banned.
    pub(crate) fn reachability(&self, node: NodeId) -> Reachability {
        let status = self.network.status();
        let is_unusable = status.peer(&node).is_none()
            && (status.bans.iter().any(|ban| ban.node == node)
                || !self.view.directory().is_current(node));
        if is_unusable {
            return Reachability::GivenUp;
        }
        self.network.link(node).reachability()
    }

    pub(crate) fn is_reachable(&self, node: NodeId) -> bool {
        self.is_connected(&node) && self.reachability(node) == Reachability::Reachable
    }

    /// Whether a member is connected, but has stopped replying, as a laptop does that was just closed.
    pub(crate) fn is_silent(&self, node: NodeId) -> bool {
        self.is_connected(&node) && self.reachability(node) != Reachability::Reachable
    }

    /// Whether a command should give up on a member at once. A silent one gets a moment to show that it is back.
    pub(crate) async fn stays_silent(&self, node: NodeId) -> bool {
        if !self.is_silent(node) {
            return false;
        }
        let limit = self.prompt_reply_limit(node);
        // Only the link's record matters. The box keeps this rare request out of the size of every call's future.
        let _ = timeout(limit, Box::pin(self.call_prompt(node, ReadClock, None))).await;
        self.is_silent(node)
    }

    /// Waits until a member counts as silent. One that already does gets a moment to show that it is back.
    pub(crate) async fn until_silent(&self, node: NodeId) {
        loop {
            sleep(self.prompt_reply_limit(node)).await;
            if self.is_silent(node) {
                return;
            }
        }
    }

    /// How long a command waits for a member that replies at once if it is there.
    pub(crate) fn prompt_reply_limit(&self, node: NodeId) -> Duration {
        REPLY_MARGIN + self.round_trip(&node).min(ROUND_TRIP_MAX)
    }

    /// A member that has only just returned counts too, so that the requests that its outage has broken are repeated.
    pub(crate) fn is_any_awaited(&self, nodes: &[NodeId]) -> bool {
        nodes.iter().any(|&node| match self.reachability(node) {
            Reachability::Reachable => {
                let link = self.network.link(node);
                link.has_just_connected() && !link.has_failed_to_deliver()
            }
            Reachability::Awaited => true,
            Reachability::GivenUp => false,
        })
    }

    /// Returns `GivenUp` if there are no nodes.
    pub(crate) fn best_reachability(&self, nodes: &[NodeId]) -> Reachability {
        if nodes.iter().any(|node| self.is_reachable(*node)) {
            Reachability::Reachable
        } else if self.is_any_awaited(nodes) {
            Reachability::Awaited
        } else {
            Reachability::GivenUp
        }
    }

    /// Finds out in the background whether these members are there, unless one of them is sending. A connected member
    /// gets a small request, and one that is out of reach is dialed anew. Callers repeat this while they wait.
    pub(crate) fn probe(&self, nodes: &[NodeId]) {
        let is_sending = |node: &NodeId| {
            self.is_reachable(*node) && self.network.link(*node).idle_time() < PROBE_AFTER
        };
        if nodes.iter().any(is_sending) {
            return;
        }
        for &node in nodes {
            let is_worth_probing =
                self.is_connected(&node) || self.reachability(node) == Reachability::Awaited;
            if is_worth_probing && self.network.link(node).try_begin_probe() {
                spawn(self.clone().probe_once(node));
            }
        }
    }

    async fn probe_once(self, node: NodeId) {
        if self.is_connected(&node) {
            // Only the link's record matters, which a late reply updates too.
            let _ = timeout(PROBE_INTERVAL, self.call_prompt(node, ReadClock, None)).await;
        }
        if self.reachability(node) == Reachability::Awaited {
            self.network.redial(node).await;
        }
    }
}

/// How long a member has to reply, beyond its round trip.
const REPLY_MARGIN: Duration = Duration::from_millis(50);
/// A ping that has waited out an earlier silence of the member reports seconds.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(300);
/// A source is probed once it has sent nothing for this long while it is needed.
pub(crate) const PROBE_AFTER: Duration = Duration::from_millis(500);
