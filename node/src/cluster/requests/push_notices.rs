//! Lets a path lookup report a miss without querying the members, yet still find a path right after its push.
//!
//! Members spread the records of their paths by gossip. So a peer has paths unknown to this node only briefly after a
//! push to it. A node with misses therefore *watches* its peers, and a push completes only after the watchers were sent
//! a *notice*. A watched peer that has sent no notice recently is *quiet*, and a miss need not query it.
//!
//! A near peer is cheap to query, so its watch is a short lease: it spares only the misses that follow each other
//! closely. A push outwaits that lease, so even a watcher that is too busy to take its notice finds the path.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::fetch::SourceTier;
use attic_p2p::ids::NodeId;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::cluster::context::ClusterContext;
use crate::cluster::network::request::{NotifyPushing, WatchPushes};
use crate::sys::clock::is_within;
use crate::sys::task::spawn;

/// Tracks both the peers that this node watches, for `PathFinder`, and the peers that watch it, for pushes.
pub(crate) struct PushNotices {
    context: ClusterContext,
    watches: Mutex<BTreeMap<NodeId, PeerPushWatch>>,
    own: Mutex<OwnPushes>,
}

struct PeerPushWatch {
    requested_at: Instant,
    state: PushWatchState,
    noticed_at: Option<Instant>,
}

#[derive(PartialEq, Eq)]
enum PushWatchState {
    Requested,
    Granted,
    Failed,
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

    /// Returns whether a peer is quiet, and this node has all its records. Read the directory after this call, since a
    /// record may arrive just before it.
    pub(super) fn is_quiet(&self, node: NodeId) -> bool {
        let is_quiet = self.watches.lock().get(&node).is_some_and(|watch| {
            watch.state == PushWatchState::Granted
                && !watch.has_notice()
                && self.is_current(node, watch)
        });
        let view = &self.context.view;
        is_quiet && view.lag(node).is_some_and(|lag| lag.behind == 0)
    }

    /// A watch ends with its connection, since a peer that has restarted has forgotten its watchers.
    fn is_current(&self, node: NodeId, watch: &PeerPushWatch) -> bool {
        let status = self.context.network.status();
        let Some(peer) = status.peer(&node) else {
            return false;
        };
        let ttl = if peer.tier.is_far() {
            WATCH_TTL
        } else {
            NEAR_WATCH_TTL
        };
        watch.requested_at >= peer.since && watch.requested_at.elapsed() < ttl
    }

    /// Starts or renews the watch of a peer, unless a request is in flight or a notice would make it useless.
    pub(super) fn watch(self: &Arc<Self>, node: NodeId) {
        let mut watches = self.watches.lock();
        watches.retain(|_, watch| watch.requested_at.elapsed() < WATCH_TTL);
        if let Some(watch) = watches.get(&node)
            && (watch.state == PushWatchState::Requested
                || watch.has_notice()
                || self.is_current(node, watch))
        {
            return;
        }
        let watch = PeerPushWatch {
            requested_at: Instant::now(),
            state: PushWatchState::Requested,
            noticed_at: None,
        };
        watches.insert(node, watch);
        spawn(Arc::clone(self).request_watch(node));
    }

    /// Returns whether a peer has recently sent a notice, and is near enough to reply to a lookup in time.
    pub(super) fn should_await(&self, node: NodeId) -> bool {
        if self.context.round_trip(&node) >= self.context.lookup_deadline() {
            return false;
        }
        let watches = self.watches.lock();
        watches.get(&node).is_some_and(PeerPushWatch::has_notice)
    }

    async fn request_watch(self: Arc<Self>, node: NodeId) {
        let reply = self.context.call(node, WatchPushes).await;
        if let Some(watch) = self.watches.lock().get_mut(&node) {
            watch.state = match reply {
                Ok(_) => PushWatchState::Granted,
                Err(_) => PushWatchState::Failed,
            };
            if reply == Ok(true) {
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

    /// Call this before confirming a push. It is cancel safe.
    pub(crate) async fn notify_watchers(&self) {
        let now = Instant::now();
        let due = self.own.lock().record_push(now);
        let notices = due.iter().map(|&node| {
            let context = self.context.clone();
            let notice = spawn(async move { context.call(node, NotifyPushing).await });
            timeout(self.notice_wait_max(node), notice)
        });
        join_all(notices).await;
        let mut own = self.own.lock();
        for node in due {
            own.watchers
                .entry(node)
                .and_modify(|watcher| watcher.notified_at = Some(now));
        }
    }

    /// A distant watcher gets as long as a lookup would, and a near one until its lease is over, unless it is silent.
    fn notice_wait_max(&self, node: NodeId) -> Duration {
        let context = &self.context;
        if context.tier(&node).is_some_and(SourceTier::is_far) {
            context.lookup_deadline()
        } else if context.is_reachable(node) {
            // The round trip is for a watcher that takes this node for distant, since each side judges for itself.
            NEAR_WATCH_TTL + context.round_trip(&node)
        } else {
            Duration::ZERO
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

const WATCH_TTL: Duration = Duration::from_mins(10);
/// This counts from the request.
const NEAR_WATCH_TTL: Duration = Duration::from_millis(100);
/// A notice is renewed after half of this time. The other half gives gossip time to deliver the record.
const NOTICE_TTL: Duration = Duration::from_secs(20);
