//! Lets a path lookup report a miss without waiting for distant members, yet still find a path right after its push.
//!
//! Members spread the records of their paths by gossip. So a peer has paths unknown to this node only briefly after a
//! push to it. A node with misses therefore *watches* its distant peers, and a push completes only after the watchers
//! were sent a *notice*. A watched peer that has sent no notice recently is *quiet*, and a miss need not wait for it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::ids::NodeId;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::cluster::context::ClusterContext;
use crate::cluster::network::request::{NotifyPushing, WatchPushes};
use crate::sys::task::spawn;

/// Tracks both the peers that this node watches, for `PathFinder`, and the peers that watch it, for pushes.
pub(crate) struct PushNotices {
    context: ClusterContext,
    watches: Mutex<BTreeMap<NodeId, PeerPushWatch>>,
    own: Mutex<OwnPushes>,
}

struct PeerPushWatch {
    requested_at: Instant,
    is_granted: bool,
    noticed_at: Option<Instant>,
}

/// The time of the latest push to this node, and the peers that must be notified of the next.
#[derive(Default)]
struct OwnPushes {
    latest: Option<Instant>,
    watchers: BTreeMap<NodeId, PushWatcher>,
}

struct PushWatcher {
    since: Instant,
    notified_at: Option<Instant>,
}

impl PushNotices {
    pub(crate) fn new(context: ClusterContext) -> Self {
        Self {
            context,
            watches: Mutex::default(),
            own: Mutex::default(),
        }
    }

    /// Returns whether a peer is distant and quiet, and this node has all its records. This also starts the watch.
    pub(super) fn is_quiet(self: &Arc<Self>, node: NodeId) -> bool {
        let connected_at = match self.context.network.status().peer(&node) {
            Some(peer) if peer.tier.is_far() => peer.since,
            Some(_) | None => return false,
        };
        let lag = self.context.view.lag(node);
        let has_log = lag.is_some_and(|lag| lag.behind == 0);
        let mut watches = self.watches.lock();
        watches.retain(|_, watch| watch.requested_at.elapsed() < WATCH_TTL);
        // A watch from before this connection is renewed, since a peer that has restarted has forgotten its watchers.
        if let Some(watch) = watches.get(&node)
            && watch.requested_at >= connected_at
        {
            return has_log && watch.is_granted && !watch.has_notice();
        }
        let watch = PeerPushWatch {
            requested_at: Instant::now(),
            is_granted: false,
            noticed_at: None,
        };
        watches.insert(node, watch);
        spawn(Arc::clone(self).watch(node));
        false
    }

    /// Returns whether a peer has recently sent a notice, and is near enough to reply to a lookup in time.
    pub(super) fn should_await(&self, node: NodeId) -> bool {
        if self.context.round_trip(&node) >= self.context.lookup_deadline() {
            return false;
        }
        let watches = self.watches.lock();
        watches.get(&node).is_some_and(PeerPushWatch::has_notice)
    }

    async fn watch(self: Arc<Self>, node: NodeId) {
        if let Ok(has_pushed) = self.context.call(node, WatchPushes).await
            && let Some(watch) = self.watches.lock().get_mut(&node)
        {
            watch.is_granted = true;
            if has_pushed {
                watch.noticed_at = Some(Instant::now());
            }
        }
    }

    pub(crate) fn receive_notice(&self, node: NodeId) {
        if let Some(watch) = self.watches.lock().get_mut(&node) {
            watch.noticed_at = Some(Instant::now());
        }
    }

    /// Registers a peer as a watcher. Returns whether a push was so recent that gossip may not have delivered it yet.
    pub(crate) fn add_watcher(&self, node: NodeId) -> bool {
        let mut own = self.own.lock();
        own.drop_expired();
        let watcher = PushWatcher {
            since: Instant::now(),
            notified_at: None,
        };
        own.watchers.insert(node, watcher);
        is_within(own.latest, NOTICE_TTL / 2)
    }

    /// Call this before confirming a push. It waits for a watcher no longer than a lookup would, and is cancel safe.
    pub(crate) async fn notify_watchers(&self) {
        let now = Instant::now();
        let due = self.own.lock().record_push(now);
        let notices = due.iter().map(|&node| {
            let context = self.context.clone();
            spawn(async move { context.call(node, NotifyPushing).await })
        });
        let deadline = self.context.lookup_deadline();
        let _ = timeout(deadline, join_all(notices)).await;
        let mut own = self.own.lock();
        for node in due {
            own.watchers
                .entry(node)
                .and_modify(|watcher| watcher.notified_at = Some(now));
        }
    }
}

impl PeerPushWatch {
    fn has_notice(&self) -> bool {
        is_within(self.noticed_at, NOTICE_TTL)
    }
}

impl OwnPushes {
    /// Records a push, and returns the watchers whose last notice is too old to cover it.
    fn record_push(&mut self, now: Instant) -> Vec<NodeId> {
        self.latest = Some(now);
        self.drop_expired();
        self.watchers
            .iter()
            .filter(|(_, watcher)| !is_within(watcher.notified_at, NOTICE_TTL / 2))
            .map(|(node, _)| *node)
            .collect()
    }

    fn drop_expired(&mut self) {
        self.watchers
            .retain(|_, watcher| watcher.since.elapsed() < WATCH_TTL);
    }
}

fn is_within(at: Option<Instant>, time: Duration) -> bool {
    at.is_some_and(|at| at.elapsed() < time)
}

const WATCH_TTL: Duration = Duration::from_secs(600);
/// A notice is renewed after half of this time. The other half gives gossip time to deliver the record.
const NOTICE_TTL: Duration = Duration::from_secs(20);
