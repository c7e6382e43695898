//! Tracks whether each peer is responsive, and how fast it is. A *link* is this state, which all connections and
//! requests to one peer share. Several links may share one physical network path, such as this node's uplink.
//!
//! A request has no deadline of its own, since it may be queued behind others. It fails when the link *stalls*: it
//! delivers less than the *lowest rate* (2,000 bytes a second over 30 s), or nothing for the caller's timeout plus the
//! *expected delay*, which is the silence that round trips and full queues explain.
//!
//! Wait for a reply with [`PeerLink::wait`], and check [`PeerLink::reachability`] before making a client wait. Report
//! what only the caller can observe with [`PeerLink::expect_reply`], [`PeerLink::measure`] and the `record_…` methods.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;
use tokio::time::{Instant, sleep_until};

use crate::ids::NodeId;
use crate::link_speed::{LinkSpeed, TransferSample};
use crate::network_arrival::NetworkArrival;
use crate::peer_state::PeerHealth;
use crate::progress::{LinkProgress, REQUEST_DEADLINE};
use crate::request_queue::RequestLimiter;

pub use crate::peer_state::PROBE_INTERVAL;

/// A source that has been out of reach for this long is given up, until it is heard again.
pub const OUTAGE_MAX: Duration = Duration::from_secs(30);

/// Whether a source can be used now, or is worth waiting for. Of several sources, the least value counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reachability {
    Reachable,
    /// It has been out of reach for less than [`OUTAGE_MAX`], and may well return.
    Awaited,
    /// It has been out of reach for longer, its last return has brought no data, or it is not found after a start, a
    /// wake or a move.
    GivenUp,
}

impl Reachability {
    /// The state of a source that has been out of reach for `outage`.
    pub fn after(outage: Duration) -> Self {
        if outage < OUTAGE_MAX {
            Self::Awaited
        } else {
            Self::GivenUp
        }
    }
}

/// The links to all peers. A link lasts while a caller references it, or its member is connected or missed. Cheap to
/// clone.
#[derive(Clone, Debug)]
pub struct LinkTable {
    epoch: Instant,
    by_node: Arc<Mutex<BTreeMap<NodeId, Arc<LinkState>>>>,
    /// When this process was last seen to run. It is `None` until the first [`LinkTable::tick`].
    running_at: Arc<Mutex<Option<Duration>>>,
    arrival: Arc<Mutex<NetworkArrival>>,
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
            running_at: Arc::default(),
            arrival: Arc::default(),
        }
    }
}

impl LinkTable {
    /// The link to a node, which is created if necessary. It makes no progress while the node is not connected.
    pub fn link_to(&self, node: NodeId) -> PeerLink {
        let mut by_node = self.by_node.lock();
        let known = by_node.get(&node).cloned();
        let state = known.unwrap_or_else(|| {
            let state = Arc::default();
            by_node.retain(|_, state| is_in_use(state) || !state.peer.lock().is_unneeded());
            by_node.insert(node, Arc::clone(&state));
            state
        });
        PeerLink {
            links: self.clone(),
            state,
        }
    }

    /// The link to a server such as the bucket, under an `id` that no node has. It is reachable unless it owes a reply.
    /// The caller must keep the link, and report all requests and their bytes to it.
    pub fn link_to_server(&self, id: NodeId) -> PeerLink {
        let link = self.link_to(id);
        link.peer().connect_per_request();
        link
    }

    pub(crate) fn retain_members(&self, is_member: impl Fn(&NodeId) -> bool) {
        let mut by_node = self.by_node.lock();
        by_node.retain(|node, state| is_member(node) || is_in_use(state));
    }

    /// Has a node that is not connected count as out of reach from now on, unless it does already.
    pub(crate) fn expect_connection(&self, node: NodeId) {
        let link = self.link_to(node);
        let mut peer = link.peer();
        if !peer.is_connected() {
            peer.record_lost(self.now());
        }
    }

    /// Notes that this process runs. Call it every second, so that a longer gap reveals a pause.
    pub(crate) fn tick(&self) {
        self.running_at.lock().get_or_insert(self.now());
        self.discount_pause();
        for state in self.by_node.lock().values() {
            state.peer.lock().forget_old_requests(self.now());
        }
    }

    /// The monotonic clock stops while a machine sleeps, but not while a process or a virtual machine is suspended.
    /// Readers of outages call this too, because they may run before the first tick after such a pause.
    fn discount_pause(&self) {
        let mut running_at = self.running_at.lock();
        let Some(running_at) = running_at.as_mut() else {
            return;
        };
        let now = self.now();
        let gap = now.saturating_sub(std::mem::replace(running_at, now));
        if gap >= PAUSE_MIN {
            self.record_wake();
            for state in self.by_node.lock().values() {
                state.peer.lock().discount_pause(gap);
            }
        }
    }

    pub(crate) fn record_wake(&self) {
        self.arrival.lock().record_wake(self.now());
    }

    /// Takes the addresses that this machine has on networks now.
    pub(crate) fn set_own_addresses(&self, addresses: impl Iterator<Item = IpAddr>) {
        self.arrival.lock().set_addresses(self.now(), addresses);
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

    /// Whether the peer is connected and responds, and otherwise whether it is still worth waiting for.
    pub fn reachability(&self) -> Reachability {
        self.links.discount_pause();
        let since = self.peer().unanswered_since();
        let outage = since.map_or(Duration::ZERO, |since| {
            self.links.now().saturating_sub(since)
        });
        let is_connected = self.peer().is_connected();
        if is_connected && outage < OUTAGE_MAX && !self.is_silent(UNREACHABLE_AFTER) {
            Reachability::Reachable
        } else if self.has_failed_to_deliver()
            || since.is_some_and(|since| self.is_left_behind(since))
        {
            Reachability::GivenUp
        } else {
            Reachability::after(outage)
        }
    }

    /// Whether the peer has not been heard since this machine's start, wake or move, although there was time for that.
    fn is_left_behind(&self, unanswered_since: Duration) -> bool {
        let contact_at = self.peer().last_contact_at();
        let arrival = self.links.arrival.lock();
        let is_unheard = match contact_at {
            Some(at) => at < arrival.at,
            // The link to a member that is dialed on demand is forgotten between uses, so a late one proves nothing.
            None => unanswered_since < arrival.at + OUTAGE_MAX,
        };
        is_unheard
            && arrival.online_at.is_some_and(|online_at| {
                self.links.now() >= online_at.max(unanswered_since) + FIRST_CONTACT_MAX
            })
    }

    /// Records that a download which has begun waits for the peer. Its outage is then awaited in full.
    pub fn record_interruption(&self) {
        self.peer().interrupted_at = Some(self.links.now());
    }

    /// Whether a connection has opened a moment ago. That breaks the requests on the one that it replaces.
    pub fn has_just_connected(&self) -> bool {
        let connected_at = self.peer().connected_at;
        connected_at.is_some_and(|at| self.links.now() < at + UNREACHABLE_AFTER)
    }

    /// Records that a client has `waited` for a NAR in vain. If the peer was heard meanwhile, its next return promises
    /// nothing either. It then still gets requests, but is not awaited until it delivers again.
    pub fn record_undelivered(&self, waited: Duration) {
        self.peer().record_undelivered(self.links.now(), waited);
    }

    /// Whether the peer has delivered nothing since [`Self::record_undelivered`] took effect.
    pub fn has_failed_to_deliver(&self) -> bool {
        self.peer().has_failed_to_deliver()
    }

    /// Records a reply that tells a request to wait for its turn.
    pub fn record_busy(&self) {
        self.peer().busy_at = Some(self.links.now());
    }

    /// Whether the peer has worked on other transfers after `since`, so that a request may only be waiting its turn.
    pub fn has_worked_since(&self, since: Instant) -> bool {
        let busy_at = self.peer().busy_at;
        busy_at > Some(since - self.links.epoch) || self.has_delivered_since(since)
    }

    /// Whether the caller should find out now if the peer is there. This is true once per [`PROBE_INTERVAL`].
    pub fn try_begin_probe(&self) -> bool {
        self.peer().try_begin_probe(self.links.now())
    }

    /// Whether the peer owes a reply, and a `wait` with this `timeout` that began at the request would have given up.
    pub fn is_silent(&self, timeout: Duration) -> bool {
        let since = self.peer().awaiting_since;
        since.is_some_and(|since| self.is_stalled(self.links.epoch + since, timeout))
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
        let mut peer = self.peer();
        peer.undelivered_at = None;
        peer.speed.record(sample, std::time::Instant::now());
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

    /// The time since the last progress.
    pub fn idle_time(&self) -> Duration {
        let progressed_at = self.peer().progress.last_progress_at();
        self.links.now().saturating_sub(progressed_at)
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
        for other in self.links.by_node.lock().values() {
            if !Arc::ptr_eq(other, &self.state) {
                progress.account_for_other(&other.peer.lock().progress);
            }
        }
        progress
    }

    /// Records bytes of a reply to any request.
    pub fn record_reply_bytes(&self, bytes: usize) {
        self.peer()
            .record_reply_bytes(self.links.now(), bytes as u64);
    }

    /// Records bytes that are still encrypted. They end a silence, but do not count towards the rate.
    pub(crate) fn record_raw_bytes(&self, bytes: usize) {
        self.peer().record_raw_bytes(self.links.now(), bytes as u64);
    }

    /// Records that a read or write that has been waiting from `since` on has advanced. A long wait means congestion.
    pub(crate) fn record_transfer(&self, since: Instant) {
        let progress = &mut self.peer().progress;
        progress.record_transfer(self.links.now(), since.elapsed());
    }

    pub(crate) fn record_ping(&self, round_trip: Duration) {
        self.peer().record_ping(round_trip);
    }

    pub(crate) fn record_connected(&self) {
        self.peer().record_connected(self.links.now());
    }

    /// Records that the last connection has closed, although this node has a use for it.
    pub(crate) fn record_lost(&self) {
        self.links.discount_pause();
        self.peer().record_lost(self.links.now());
    }

    /// Records that the last connection has closed, and is not missed.
    pub(crate) fn record_unneeded(&self) {
        self.peer().record_unneeded();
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

fn is_in_use(state: &Arc<LinkState>) -> bool {
    Arc::strong_count(state) > 1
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

/// A connected peer is out of reach once it has owed a reply for this long, beyond the expected delay.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(2);
/// The time to find a source after a start, a wake or a move, from when this machine has a network.
const FIRST_CONTACT_MAX: Duration = Duration::from_secs(8);
/// A shorter gap between two ticks may come from a busy machine.
const PAUSE_MIN: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::time::sleep;

    use super::*;
    use crate::progress::QUOTA_BYTES;

    async fn run_for(links: &LinkTable, time: Duration) {
        for _ in 0..time.as_secs() {
            sleep(Duration::from_secs(1)).await;
            links.tick();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_peer_is_awaited_then_given_up_and_used_again_when_it_replies() {
        let links = LinkTable::default();
        let link = links.link_to(NodeId::from_bytes([1; 32]));
        link.record_connected();
        let request = link.expect_reply();
        assert_eq!(link.reachability(), Reachability::Reachable);
        run_for(&links, UNREACHABLE_AFTER).await;
        assert_eq!(link.reachability(), Reachability::Awaited);
        run_for(&links, OUTAGE_MAX - UNREACHABLE_AFTER).await;
        assert_eq!(link.reachability(), Reachability::GivenUp);
        request.mark_arrived();
        link.record_raw_bytes(10);
        assert_eq!(link.reachability(), Reachability::Reachable);
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_that_returns_without_data_is_used_but_not_awaited_until_it_delivers() {
        let links = LinkTable::default();
        let link = links.link_to(NodeId::from_bytes([1; 32]));
        run_for(&links, OUTAGE_MAX / 2).await;
        link.record_connected();
        link.record_lost();
        run_for(&links, OUTAGE_MAX / 2).await;
        link.record_undelivered(OUTAGE_MAX);
        assert_eq!(link.reachability(), Reachability::GivenUp);
        link.record_connected();
        assert_eq!(link.reachability(), Reachability::Reachable);
        link.record_lost();
        assert_eq!(link.reachability(), Reachability::GivenUp);

        run_for(&links, PROBE_INTERVAL).await;
        link.record_connected();
        link.record_reply_bytes(QUOTA_BYTES as usize);
        link.record_lost();
        assert_eq!(link.reachability(), Reachability::Awaited);
    }

    #[tokio::test(start_paused = true)]
    async fn a_wait_in_vain_counts_towards_an_outage_that_is_noticed_late() {
        let links = LinkTable::default();
        let link = links.link_to(NodeId::from_bytes([1; 32]));
        link.record_connected();
        run_for(&links, OUTAGE_MAX / 2).await;
        link.record_lost();
        run_for(&links, OUTAGE_MAX / 2).await;
        link.record_undelivered(OUTAGE_MAX);
        assert_eq!(link.reachability(), Reachability::GivenUp);
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_that_was_merely_off_is_awaited_again_after_its_return() {
        let links = LinkTable::default();
        let link = links.link_to(NodeId::from_bytes([1; 32]));
        link.record_connected();
        link.record_lost();
        run_for(&links, OUTAGE_MAX).await;
        link.record_undelivered(OUTAGE_MAX);
        link.record_connected();
        link.record_lost();
        assert_eq!(link.reachability(), Reachability::Awaited);
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_is_out_of_reach_only_while_it_owes_a_reply_and_sends_nothing() {
        let links = LinkTable::default();
        let link = links.link_to_server(NodeId::from_bytes([1; 32]));
        run_for(&links, 2 * OUTAGE_MAX).await;
        assert_eq!(link.reachability(), Reachability::Reachable);
        let request = link.expect_reply();
        run_for(&links, UNREACHABLE_AFTER).await;
        assert_eq!(link.reachability(), Reachability::Awaited);
        link.record_reply_bytes(1);
        assert_eq!(link.reachability(), Reachability::Reachable);
        run_for(&links, OUTAGE_MAX).await;
        assert_eq!(link.reachability(), Reachability::GivenUp);
        drop(request);
        run_for(&links, OUTAGE_MAX).await;
        assert_eq!(link.reachability(), Reachability::Reachable);
    }

    fn join_network(links: &LinkTable, number: u8) {
        links.set_own_addresses([IpAddr::from([10, 0, number, 2])].into_iter());
    }

    /// Loses the connection to a peer, and returns the seconds for which it is then awaited.
    async fn seconds_awaited(link: &PeerLink) -> u64 {
        link.record_lost();
        let lost_at = Instant::now();
        while link.reachability() == Reachability::Awaited {
            run_for(&link.links, Duration::from_secs(1)).await;
        }
        lost_at.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn after_a_start_a_peer_is_awaited_briefly_once_there_is_a_network() {
        for (is_online, seconds) in [(true, 8), (false, 30)] {
            let links = LinkTable::default();
            if is_online {
                join_network(&links, 1);
            }
            let link = links.link_to(NodeId::from_bytes([1; 32]));
            assert_eq!(seconds_awaited(&link).await, seconds);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn after_a_wake_or_a_move_only_an_interruption_is_awaited_in_full() {
        type Event = fn(&PeerLink);
        let rows: [(Event, u64); 5] = [
            (|_| {}, 30),
            (|link| link.links.record_wake(), 8),
            (|link| join_network(&link.links, 2), 8),
            (
                |link| {
                    link.links.record_wake();
                    link.record_connected();
                },
                30,
            ),
            (
                |link| {
                    join_network(&link.links, 2);
                    link.record_interruption();
                },
                30,
            ),
        ];
        for (event, seconds) in rows {
            let links = LinkTable::default();
            join_network(&links, 1);
            let link = links.link_to(NodeId::from_bytes([1; 32]));
            link.record_connected();
            run_for(&links, PAUSE_MIN).await;
            event(&link);
            assert_eq!(seconds_awaited(&link).await, seconds);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_of_this_process_does_not_count_towards_an_outage() {
        let links = LinkTable::default();
        let node = NodeId::from_bytes([1; 32]);
        links.link_to(node).record_lost();
        run_for(&links, OUTAGE_MAX / 2).await;
        sleep(10 * OUTAGE_MAX).await;
        assert_eq!(links.link_to(node).reachability(), Reachability::Awaited);
        run_for(&links, OUTAGE_MAX / 2).await;
        assert_eq!(links.link_to(node).reachability(), Reachability::GivenUp);
    }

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
