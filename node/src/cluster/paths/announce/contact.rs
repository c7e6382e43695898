//! Tracks this node's contact with the *writers*: the other members that may remove paths.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use attic_p2p::ids::NodeId;
use futures::FutureExt;
use futures::future::join_all;
use parking_lot::Mutex;

use crate::cluster::context::ClusterContext;
use crate::cluster::paths::flush::has_whole_log_of;
use crate::sys::clock::is_within;

pub(crate) struct WriterContact {
    context: ClusterContext,
    state: Mutex<ContactState>,
}

#[derive(Default)]
struct ContactState {
    /// It is `None` until the log is writable.
    last_loss: Option<ContactLoss>,
    /// Whether all writers have replied to the last check, and none has disconnected since.
    is_complete: bool,
    /// The connected writers that have failed a check, with the time of that.
    silent_since: BTreeMap<NodeId, Instant>,
    /// When an upload last checked the connected writers, and when it last checked all.
    upload_checked_at: Option<Instant>,
    upload_checked_all_at: Option<Instant>,
}

/// A moment at which a member may have gone out of reach.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct ContactLoss {
    /// Distinguishes losses between which nothing was logged.
    number: u64,
    /// The member may have this node's log up to this position.
    pub(super) log_end: u64,
}

impl WriterContact {
    pub(super) fn new(context: ClusterContext) -> Self {
        Self {
            context,
            state: Mutex::default(),
        }
    }

    pub(crate) fn last_loss(&self) -> Option<ContactLoss> {
        self.state.lock().last_loss
    }

    /// Returns whether no writer is out of reach.
    pub(super) fn is_complete(&self) -> bool {
        self.state.lock().is_complete
    }

    /// Call this when a member may have gone out of reach with the records that are in the log now.
    pub(crate) fn record_loss(&self) {
        let log_end = self.context.view.log_end();
        self.state.lock().record_loss(log_end);
    }

    /// Finds the writers that are cut off without having disconnected yet. It waits little longer than a round trip,
    /// and is cancel safe.
    pub(crate) async fn check(&self) {
        self.check_writers(true).await;
    }

    /// Like `check`, for each narinfo of a `nix copy`, whose start no request marks. A writer that may hear indirectly
    /// is a new loss at each check that it fails, which has the closure announced, so those are checked rarely.
    pub(crate) async fn check_for_upload(&self) {
        if is_within(self.state.lock().upload_checked_at, UPLOAD_CHECK_INTERVAL) {
            return;
        }
        let checked_all_at = self.state.lock().upload_checked_all_at;
        let checks_all = !is_within(checked_all_at, UPLOAD_CHECK_ALL_INTERVAL);
        self.check_writers(checks_all).await;
        let mut state = self.state.lock();
        state.upload_checked_at = Some(Instant::now());
        if checks_all {
            state.upload_checked_all_at = Some(Instant::now());
        }
    }

    /// Returns whether this node's records may reach a member through the bucket or through another member.
    fn may_hear_indirectly(&self, node: NodeId) -> bool {
        let context = &self.context;
        context.view.has_bucket()
            || context.network.is_dialing_on_demand()
            || context.connected().iter().any(|peer| *peer != node)
    }

    /// Checks the connected writers and, with `checks_all`, those that may hear indirectly.
    async fn check_writers(&self, checks_all: bool) {
        let context = &self.context;
        let writers = self.writers();
        let mut indirect = writers.clone();
        indirect.retain(|node| checks_all && self.may_hear_indirectly(*node));
        let mut checks = Vec::new();
        for &node in &writers {
            if indirect.contains(&node) || context.is_connected(&node) {
                checks.push(has_whole_log_of(context, node).map(move |has_log| (node, has_log)));
            }
        }
        let replies = join_all(checks).await;
        let is_complete =
            replies.len() == writers.len() && replies.iter().all(|(_, has_log)| *has_log);
        let log_end = context.view.log_end();
        let mut state = self.state.lock();
        let mut silent_since = BTreeMap::new();
        for (node, _) in replies.iter().filter(|(_, has_log)| !has_log) {
            // A member that has not been heard since it failed a check has got no records directly since.
            let known = state.silent_since.get(node).copied();
            let idle_time = context.network.link(*node).idle_time();
            let since = known.filter(|since| idle_time >= since.elapsed());
            if since.is_none() || indirect.contains(node) {
                state.record_loss(log_end);
            }
            if context.is_connected(node) {
                silent_since.insert(*node, since.unwrap_or_else(Instant::now));
            }
        }
        state.silent_since = silent_since;
        state.is_complete = is_complete && writers.iter().all(|node| context.is_connected(node));
    }

    /// Lists the writers of any cache. A CI job does not count, since it never comes back.
    fn writers(&self) -> Vec<NodeId> {
        let view = &self.context.view;
        let mut members = view.members();
        members.retain(|member| member.node != view.me && !view.is_temporary(member.node));
        members.retain(|member| !member.scopes.write().is_empty());
        members.iter().map(|member| member.node).collect()
    }
}

impl ContactState {
    fn record_loss(&mut self, log_end: u64) {
        let last = self
            .last_loss
            .get_or_insert(ContactLoss { number: 0, log_end });
        last.number += 1;
        last.log_end = last.log_end.max(log_end);
        self.is_complete = false;
    }
}

/// This is less than `rm` waits for a member that is cut off.
const UPLOAD_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const UPLOAD_CHECK_ALL_INTERVAL: Duration = Duration::from_mins(10);
