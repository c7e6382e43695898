//! Tracks whether each peer is responsive, and how fast it is. A *link* is this state, which all connections and
//! requests to one peer share. Several links may share one physical network path, such as this node's uplink.
//!
//! A request has no deadline of its own, since it may be queued behind others. It fails when the link *stalls*: it
//! delivers less than the *lowest rate* (2,000 bytes a second over 30 s), or nothing for the caller's timeout plus the
//! *expected delay*, which is the silence that round trips and full queues explain.
//!
//! Wait for a reply with [`PeerLink::wait`], and check [`PeerLink::is_silent`] before making a client wait. Report what
//! only the caller can observe with [`PeerLink::expect_reply`], [`PeerLink::measure`] and the `record_…` methods.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;
use tokio::time::{Instant, sleep_until};

use crate::ids::NodeId;
use crate::link_speed::{LinkSpeed, TransferSample};
use crate::peer_state::PeerHealth;
use crate::progress::{LinkProgress, REQUEST_DEADLINE};
use crate::request_queue::RequestLimiter;

/// The links to all peers. A link lasts as long as a connection or a caller references it. Cheap to clone.
#[derive(Clone, Debug)]
pub struct LinkTable {
    epoch: Instant,
    by_node: Arc<Mutex<BTreeMap<NodeId, Weak<LinkState>>>>,
}

/// The link to one peer. Cheap to clone.
#[derive(Clone, Debug)]
pub struct PeerLink {
    links: LinkTable,
    state: Arc<LinkState>,
}

#[derive(Debug, Default)]
struct LinkState {
    peer: Mutex<PeerHealth>,
    requests: RequestLimiter,
}

/// A guard for an open request. Dropping it before [`Self::mark_arrived`] counts the request as failed.
#[derive(Debug)]
pub struct PendingReplyGuard {
    link: PeerLink,
    has_arrived: bool,
}

/// A link was silent for too long, or stayed below the lowest rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the link makes no progress")]
pub struct StallError;

impl Default for LinkTable {
    fn default() -> Self {
        Self {
            epoch: Instant::now(),
            by_node: Arc::default(),
        }
    }
}

impl LinkTable {
    /// The link to a node, which is created if necessary. It makes no progress while the node is not connected.
    pub fn link_to(&self, node: NodeId) -> PeerLink {
        let mut by_node = self.by_node.lock();
        let known = by_node.get(&node).and_then(Weak::upgrade);
        let state = known.unwrap_or_else(|| {
            let state = Arc::default();
            by_node.retain(|_, state| state.strong_count() > 0);
            by_node.insert(node, Arc::downgrade(&state));
            state
        });
        PeerLink {
            links: self.clone(),
            state,
        }
    }

    /// The current time, on the clock that each [`LinkProgress`] uses.
    pub fn now(&self) -> Duration {
        self.epoch.elapsed()
    }

    /// Whether this node's own traffic fills a slow network path to any peer, so that TCP may pause for seconds.
    pub fn is_congested(&self) -> bool {
        self.by_node
            .lock()
            .values()
            .filter_map(Weak::upgrade)
            .any(|link| link.peer.lock().progress.is_congested(self.now()))
    }

    /// Like [`PeerLink::wait`], for a reply that any of `nodes` may send.
    pub async fn wait<T>(
        &self,
        nodes: &[NodeId],
        timeout: Duration,
        reply: impl Future<Output = T>,
    ) -> Result<T, StallError> {
        let links: Vec<PeerLink> = nodes.iter().map(|node| self.link_to(*node)).collect();
        let all_stalled = join_all(links.iter().map(|link| link.wait_until_stalled(timeout)));
        reply_unless_stalled(all_stalled, reply).await
    }
}

impl PeerLink {
    /// Waits for `reply` as long as the link makes progress, on this request or on any other.
    ///
    /// **Errors**: the link was silent for `timeout` beyond its expected delay, or stayed below the lowest rate.
    pub async fn wait<T>(
        &self,
        timeout: Duration,
        reply: impl Future<Output = T>,
    ) -> Result<T, StallError> {
        reply_unless_stalled(self.wait_until_stalled(timeout), reply).await
    }

    /// Records a request to which a responsive peer replies at once. The peer then *owes* a reply, for `is_silent`.
    pub fn expect_reply(&self) -> PendingReplyGuard {
        self.peer().expect_reply(self.links.now());
        PendingReplyGuard {
            link: self.clone(),
            has_arrived: false,
        }
    }

    /// Records that a Nix client has waited for the peer in vain, so that the next client need not wait again.
    pub fn record_client_failure(&self) {
        self.peer().record_client_failure(self.links.now());
    }

    /// Whether the peer owes a reply, and a `wait` with this `timeout` that began at the request would have given up.
    pub fn is_silent(&self, timeout: Duration) -> bool {
        let since = self.peer().awaiting_since(self.links.now());
        since.is_some_and(|since| self.is_stalled(self.links.epoch + since, timeout))
    }

    /// Like `is_silent`, with the timeout that fails a request. It reveals a frozen peer, which may stay connected for
    /// a minute.
    pub fn is_asleep(&self) -> bool {
        self.is_silent(REQUEST_DEADLINE)
    }

    /// Records that a look-up (a query for a path) had no reply after `late_after`.
    pub fn record_late_lookup(&self, late_after: Duration) {
        self.peer().record_late_lookup(self.links.now(), late_after);
    }

    /// Records that a look-up got its reply in time.
    pub fn record_prompt_lookup(&self) {
        self.peer().record_prompt_lookup();
    }

    /// Whether the last look-ups were all late.
    pub fn is_always_late(&self) -> bool {
        self.peer().is_always_late()
    }

    /// Measures the rate by a part of a NAR that has just arrived.
    pub fn measure(&self, sample: TransferSample) {
        self.peer().speed.record(sample, std::time::Instant::now());
    }

    /// The measured speed. Samples from before `connected_at` are dropped, and `round_trip`, the lowest one, is noted.
    pub fn speed(&self, connected_at: std::time::Instant, round_trip: Duration) -> LinkSpeed {
        let mut peer = self.peer();
        peer.speed.forget_before(connected_at);
        peer.speed.round_trip = round_trip;
        peer.speed
    }

    /// Whether a [`Self::wait`] that began at `since` would give up now.
    pub fn is_stalled(&self, since: Instant, timeout: Duration) -> bool {
        self.stalls_at(since, timeout) <= Instant::now()
    }

    /// Whether the link has delivered 30 s worth of the lowest rate after `since`. Short replies alone do not suffice.
    pub fn has_delivered_since(&self, since: Instant) -> bool {
        let progress = self.peer().progress;
        progress.has_delivered_since(since - self.links.epoch)
    }

    /// The time since the last progress, minus the expected delay.
    pub fn silence(&self) -> Duration {
        self.progress().silence(self.links.now(), Duration::ZERO)
    }

    /// A snapshot of the link's progress. Peers beyond the LAN (`is_far`) share the uplink, so traffic from the others
    /// lengthens the expected delay of such a peer.
    pub fn progress(&self) -> LinkProgress {
        let progress = self.peer().progress;
        if progress.is_far() {
            self.with_other_links(progress)
        } else {
            progress
        }
    }

    fn with_other_links(&self, mut progress: LinkProgress) -> LinkProgress {
        for other in self.links.by_node.lock().values().filter_map(Weak::upgrade) {
            if !Arc::ptr_eq(&other, &self.state) {
                progress.account_for_other(&other.peer.lock().progress);
            }
        }
        progress
    }

    pub(crate) fn record_reply_bytes(&self, bytes: usize) {
        self.peer()
            .record_reply_bytes(self.links.now(), bytes as u64);
    }

    /// Records bytes that are still encrypted. They end a silence, but do not count towards the rate.
    pub(crate) fn record_raw_bytes(&self, bytes: usize) {
        let progress = &mut self.peer().progress;
        progress.record_raw_bytes(self.links.now(), bytes as u64);
    }

    /// Records that a read or write that has been waiting from `since` on has advanced. A long wait means congestion.
    pub(crate) fn record_transfer(&self, since: Instant) {
        let progress = &mut self.peer().progress;
        progress.record_transfer(self.links.now(), since.elapsed());
    }

    pub(crate) fn record_ping(&self, round_trip: Duration) {
        self.peer().progress.record_ping(round_trip);
    }

    /// The queue that limits how many requests this node sends to the peer at once.
    pub(crate) fn requests(&self) -> &RequestLimiter {
        &self.state.requests
    }

    fn peer(&self) -> MutexGuard<'_, PeerHealth> {
        self.state.peer.lock()
    }

    async fn wait_until_stalled(&self, timeout: Duration) {
        let since = Instant::now();
        while !self.is_stalled(since, timeout) {
            sleep_until(self.stalls_at(since, timeout)).await;
        }
    }

    fn stalls_at(&self, since: Instant, timeout: Duration) -> Instant {
        let epoch = self.links.epoch;
        let now = self.links.now();
        let progress = self.progress();
        let at = progress.stalls_at(now, since - epoch, timeout);
        if at > now || timeout < REQUEST_DEADLINE {
            return epoch + at;
        }
        // The request is about to fail, so congestion on other links now excuses even a peer on the LAN. A timeout
        // below `REQUEST_DEADLINE` gets no such second chance, since its caller only moves on to another peer.
        let with_others = self.with_other_links(progress);
        epoch + with_others.stalls_at(now, since - epoch, timeout)
    }
}

impl PendingReplyGuard {
    /// Records that the peer has replied.
    pub fn mark_arrived(mut self) {
        self.has_arrived = true;
    }
}

impl Drop for PendingReplyGuard {
    fn drop(&mut self) {
        let now = self.link.links.now();
        self.link.peer().stop_expecting(now, self.has_arrived);
    }
}

async fn reply_unless_stalled<T>(
    stalled: impl Future,
    reply: impl Future<Output = T>,
) -> Result<T, StallError> {
    tokio::select! {
        biased;
        reply = reply => Ok(reply),
        _ = stalled => Err(StallError),
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_request_to_a_near_peer_waits_longer_while_another_fills_a_slow_line() {
        let second = Duration::from_secs(1);
        for (timeout, seconds) in [(second, 1), (REQUEST_DEADLINE, 15)] {
            let links = LinkTable::default();
            let [silent, busy] =
                [1, 2].map(|number| links.link_to(NodeId::from_bytes([number; 32])));
            sleep(second).await;
            busy.record_transfer(links.epoch);
            let sent_at = Instant::now();
            assert_eq!(silent.wait(timeout, pending::<()>()).await, Err(StallError));
            assert_eq!(sent_at.elapsed().as_secs(), seconds);
        }
    }
}
