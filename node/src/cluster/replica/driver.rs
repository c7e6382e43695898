//! Runs the replica. This task feeds it network events and new records, and performs the actions that it returns.
//!
//! The replica is behind a lock that queries take as well. Handling an event reads and writes files, so events run on a
//! blocking thread, one at a time and in order. Another thread flushes the logs to disk meanwhile (`sync_due`). A sync
//! with a peer is something else: it compares the logs of two nodes, and fetches the missing segments.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use attic_p2p::directory::DirectoryChange;
use attic_p2p::ids::NodeId;
use attic_p2p::network::{GossipPublishError, GossipToken, GossipTopic, NetworkEvent};
use attic_p2p::replica::{GossipDecision, RepairStats, ReplicaAction, ReplicaEvent};

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::sleep_until;

use crate::cluster::clock::ProtocolClock;
use crate::cluster::context::ClusterContext;
use crate::cluster::exchange::BanCause;
use crate::cluster::log_writer::{BucketSegments, RecordBatch, UNWRITTEN_MAX};
use crate::cluster::network::query::{PeerQuery, PeerReply};
use crate::cluster::network::request::SyncLogs;
use crate::directory::events::ClusterEvent;

use crate::sys::log::chain;
use crate::sys::task::{blocking, joined};

/// An event for the reactor, the task that applies the cluster's changes to this node.
#[derive(Debug)]
pub(crate) enum ReactorEvent {
    DirectoryChanged(Vec<DirectoryChange>),
    PeerUp(NodeId),
    PeerDown(NodeId),
    PeerReached(NodeId, attic_p2p::Multiaddr),
    /// A node says that it listens at these addresses.
    PeerAdvertised(NodeId, Vec<attic_p2p::Multiaddr>),
    /// A peer has sent a request that is not for the replica.
    PeerQuery {
        from: NodeId,
        query: PeerQuery,
        reply: oneshot::Sender<Bytes>,
    },
    /// The replica has finished starting, so this node's log can now be written.
    LogWritable,
}

/// The receiving ends of the reactor's two event queues.
pub(crate) struct ReactorQueues {
    /// The events that are handled in order, and may have to wait for the disk.
    pub(crate) in_order: mpsc::Receiver<ReactorEvent>,
    /// The peers' queries that only read, and so may overtake the other events.
    pub(crate) reads: mpsc::Receiver<ReactorEvent>,
}

/// The task that connects the replica to the network, the log writer and the reactor.
///
/// `cluster::start` spawns one for each membership. It never waits for the reactor, which may itself be waiting to
/// append records.
pub(crate) struct ReplicaDriver {
    context: ClusterContext,
    topic: GossipTopic,
    pending: PendingEvents,
    reads: mpsc::Sender<ReactorEvent>,
    /// The reply channels of the peers' requests that the replica has not replied to yet.
    responders: BTreeMap<u64, oneshot::Sender<Bytes>>,
    /// The receipts of the batches that are not in the log yet.
    receipts: BTreeMap<u64, oneshot::Sender<bool>>,
    next_id: u64,
    /// The replica's requests in flight. Each task returns the response as an event.
    requests: JoinSet<ReplicaEvent>,
    /// The flush of the logs to disk that is under way, if any.
    syncing: JoinSet<()>,
    wake: Option<Instant>,
    was_starting: bool,
    /// The bytes of the records that are queued in the replica.
    unwritten: usize,
    /// The last seen counts of repairs to corrupt logs, so that only increases are reported.
    repairs: RepairStats,
    clock: ProtocolClock,
    counters: watch::Sender<ReplicationCounters>,
}

/// The events that are not yet delivered to the reactor. Consecutive changes of the directory are merged.
#[derive(Default)]
struct PendingEvents(VecDeque<ReactorEvent>);

impl PendingEvents {
    fn push(&mut self, event: ReactorEvent) {
        let is_full = self.0.len() >= PENDING_MAX;
        match (self.0.back_mut(), event) {
            (Some(ReactorEvent::DirectoryChanged(last)), ReactorEvent::DirectoryChanged(next)) => {
                if last.len() + next.len() > CHANGES_MAX {
                    *last = vec![DirectoryChange::Everything];
                } else if *last != [DirectoryChange::Everything] {
                    last.extend(next);
                }
            }
            // The peer sees its request fail.
            (_, ReactorEvent::PeerQuery { .. }) if is_full => {
                tracing::debug!("dropped a request: the queue is full");
            }
            (_, event) => self.0.push_back(event),
        }
    }
}

/// The totals of log replication traffic and errors, which are exported as metrics.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReplicationCounters {
    pub(crate) gossip_sent: u64,
    pub(crate) gossip_received: u64,
    pub(crate) gossip_rejected: u64,
    pub(crate) sync_sent_bytes: u64,
    pub(crate) sync_received_bytes: u64,
    pub(crate) misbehaved: u64,
    pub(crate) rejected_records: u64,
}

impl ReplicaDriver {
    pub(crate) fn new(
        context: &ClusterContext,
        topic: GossipTopic,
        counters: watch::Sender<ReplicationCounters>,
        reads: mpsc::Sender<ReactorEvent>,
    ) -> Self {
        Self {
            context: context.clone(),
            topic,
            pending: PendingEvents::default(),
            reads,
            responders: BTreeMap::new(),
            receipts: BTreeMap::new(),
            next_id: 0,
            requests: JoinSet::new(),
            syncing: JoinSet::new(),
            wake: None,
            was_starting: true,
            unwritten: 0,
            repairs: RepairStats::default(),
            clock: ProtocolClock::new(),
            counters,
        }
    }

    /// Runs until the network or the reactor stops.
    pub(crate) async fn run(
        mut self,
        mut events: mpsc::Receiver<NetworkEvent>,
        mut records: mpsc::Receiver<RecordBatch>,
        mut bucket: mpsc::Receiver<BucketSegments>,
        reactor: mpsc::Sender<ReactorEvent>,
    ) {
        self.handle(ReplicaEvent::Tick).await;
        loop {
            let wake = self.wake.unwrap_or_else(|| Instant::now() + IDLE_TICK);
            tokio::select! {
                event = events.recv() => match event {
                    Some(event) => self.handle_network_event(event).await,
                    None => return,
                },
                Some(batch) = records.recv(), if self.may_take_records() => {
                    self.commit(batch, &mut records).await;
                }
                Some(BucketSegments { segments, applied }) = bucket.recv() => {
                    self.handle(ReplicaEvent::FromBucket(segments)).await;
                    // The caller may be gone.
                    let _ = applied.send(());
                }
                Some(response) = self.requests.join_next() => self.handle(joined(response)).await,
                Some(synced) = self.syncing.join_next() => {
                    joined(synced);
                    self.handle(ReplicaEvent::Tick).await;
                }
                permit = reactor.reserve(), if !self.pending.0.is_empty() => match permit {
                    Ok(permit) => permit.send(self.pending.0.pop_front().expect("it is not empty")),
                    // The reactor is gone, so the cluster is stopping.
                    Err(_) => return,
                },
                () = sleep_until(wake.into()) => {
                    self.wake = None;
                    self.handle(ReplicaEvent::Tick).await;
                }
            }
        }
    }

    /// Returns whether to accept more records. The small limit during a flush slows producers to the pace of the disk.
    /// So the large one is reached only if the replica cannot write to its log, and no flush is running.
    fn may_take_records(&self) -> bool {
        let max = if self.syncing.is_empty() {
            UNWRITTEN_MAX
        } else {
            AHEAD_OF_DISK_MAX
        };
        self.unwritten < max
    }

    /// Hands a batch to the replica, together with those that have queued up behind it.
    async fn commit(&mut self, first: RecordBatch, queue: &mut mpsc::Receiver<RecordBatch>) {
        let mut commits = Vec::new();
        let mut len = 0;
        let mut next = Some(first);
        while let Some(RecordBatch { records, receipt }) = next.take() {
            self.next_id += 1;
            let id = self.next_id;
            self.receipts.insert(id, receipt);
            len += records.len();
            commits.push(ReplicaEvent::Commit { id, records });
            if len < BATCH_LEN {
                next = queue.try_recv().ok();
            }
        }
        self.handle_all(commits, None).await;
    }

    async fn handle_network_event(&mut self, event: NetworkEvent) {
        match event {
            NetworkEvent::PeerUp { node, .. } => {
                self.handle(ReplicaEvent::PeerUp(node)).await;
                // Downloads may now have a new source, and the peer must learn what this machine's Nix store offers.
                self.context.events.send(ClusterEvent::HoldersChanged);
                self.context.events.send(ClusterEvent::OfferChanged);
                self.pending.push(ReactorEvent::PeerUp(node));
            }
            NetworkEvent::PeerDown { node } => {
                self.handle(ReplicaEvent::PeerDown(node)).await;
                self.context.events.send(ClusterEvent::HoldersChanged);
                self.pending.push(ReactorEvent::PeerDown(node));
            }
            NetworkEvent::AddressLearned { node, address } => {
                self.pending.push(ReactorEvent::PeerReached(node, address))
            }
            NetworkEvent::AddressesAdvertised { node, addresses } => self
                .pending
                .push(ReactorEvent::PeerAdvertised(node, addresses)),
            NetworkEvent::Gossip {
                from, bytes, token, ..
            } => {
                self.update_counters(|counters| counters.gossip_received += 1);
                let gossip = ReplicaEvent::Gossip { from, bytes };
                self.handle_all(vec![gossip], Some(token)).await;
            }
            NetworkEvent::GossipUnsent { node } => {
                self.handle(ReplicaEvent::GossipDropped(node)).await
            }
            NetworkEvent::Request { from, bytes, reply } => {
                self.handle_request(from, bytes, reply).await
            }
            NetworkEvent::Misbehaved { node, what } => {
                self.update_counters(|counters| counters.misbehaved += 1);
                self.context
                    .exchange
                    .ban(node, BanCause::Flood, &what.to_string());
            }
            NetworkEvent::Listening(address) => tracing::debug!(%address, "listening for nodes"),
        }
    }

    async fn handle_request(&mut self, from: NodeId, bytes: Bytes, reply: oneshot::Sender<Bytes>) {
        match PeerQuery::decode(&bytes) {
            Some(PeerQuery::Sync(bytes)) => {
                self.responders.retain(|_, waiting| !waiting.is_closed());
                self.next_id += 1;
                let id = self.next_id;
                self.responders.insert(id, reply);
                self.handle(ReplicaEvent::Request { from, id, bytes }).await;
            }
            Some(query) if !must_wait_for_changes(&query) => {
                let event = ReactorEvent::PeerQuery { from, query, reply };
                if self.reads.try_send(event).is_err() {
                    tracing::debug!("dropped a request: the queue is full");
                }
            }
            Some(query) => self
                .pending
                .push(ReactorEvent::PeerQuery { from, query, reply }),
            // Dropping `reply` fails the request.
            None => tracing::debug!(%from, "unknown request"),
        }
    }

    async fn handle(&mut self, event: ReplicaEvent) {
        self.handle_all(vec![event], None).await;
    }

    /// Passes events to the replica and performs the resulting actions. `token` identifies a gossip message, which the
    /// network forwards only after a decision. If the replica reports none, the message is ignored.
    async fn handle_all(&mut self, events: Vec<ReplicaEvent>, mut token: Option<GossipToken>) {
        let now = self.clock.now();
        let view = self.context.view.clone();
        let handled = blocking(move || {
            let mut replica = view.replica();
            let mut actions = Vec::new();
            for event in events {
                actions.extend(replica.handle(now, event));
            }
            let unwritten = replica.backlog().queued_bytes;
            let is_sync_due = replica.log().disk.is_sync_due();
            let is_starting = replica.is_starting();
            let repairs = replica.repair_stats();
            (actions, is_starting, repairs, unwritten, is_sync_due)
        });
        let (actions, is_starting, repairs, unwritten, is_sync_due) = handled.await;
        if is_sync_due && self.syncing.is_empty() {
            let view = self.context.view.clone();
            self.syncing.spawn(blocking(move || view.sync_due()));
        }
        self.unwritten = unwritten;
        self.log_repairs(repairs);
        for action in actions {
            self.act(action, &mut token).await;
        }
        if let Some(token) = token {
            self.context
                .network
                .report_validation(token, GossipDecision::Ignore)
                .await;
        }
        if self.was_starting && !is_starting {
            self.was_starting = false;
            self.pending.push(ReactorEvent::LogWritable);
        }
    }

    fn log_repairs(&mut self, repairs: RepairStats) {
        let before = std::mem::replace(&mut self.repairs, repairs);
        if repairs.damaged > before.damaged {
            let segments = repairs.damaged;
            tracing::warn!(segments, "parts of the cluster's logs are corrupt");
        }
        if repairs.repaired > before.repaired {
            tracing::warn!(left = repairs.damaged, "restored a corrupt segment");
        }
        if repairs.corrected > before.corrected {
            tracing::warn!("the directory did not match the logs and was rebuilt");
        }
        if repairs.contradicted > before.contradicted {
            tracing::warn!("a peer's state does not follow from the logs");
        }
    }

    async fn act(&mut self, action: ReplicaAction, token: &mut Option<GossipToken>) {
        match action {
            ReplicaAction::Publish(bytes) => {
                match self.context.network.publish(&self.topic, bytes).await {
                    Ok(()) => self.update_counters(|counters| counters.gossip_sent += 1),
                    // Peers that connect later fetch the segment when they compare logs.
                    Err(GossipPublishError::NoPeers | GossipPublishError::Duplicate) => {}
                    Err(error) => tracing::debug!(%error, "gossip not sent"),
                }
            }
            ReplicaAction::Report(decision) => {
                if decision == GossipDecision::Reject {
                    self.update_counters(|counters| counters.gossip_rejected += 1);
                }
                if let Some(token) = token.take() {
                    let network = &self.context.network;
                    network.report_validation(token, decision).await;
                }
            }
            ReplicaAction::Request { to, id, bytes } => self.send_request(to, id, bytes),
            ReplicaAction::Respond { id, bytes } => {
                if let Some(reply) = self.responders.remove(&id) {
                    self.update_counters(|counters| counters.sync_sent_bytes += bytes.len() as u64);
                    // The requester may be gone.
                    let _ = reply.send(PeerReply::Sync(bytes).encode());
                }
            }
            ReplicaAction::Changed(changes) => {
                // Downloads learn here who has a NAR now, because the reactor may be waiting for the disk.
                if changes.iter().any(|change| {
                    matches!(
                        change,
                        DirectoryChange::Holders(_) | DirectoryChange::Everything
                    )
                }) {
                    self.context.events.send(ClusterEvent::HoldersChanged);
                }
                self.pending.push(ReactorEvent::DirectoryChanged(changes));
            }
            ReplicaAction::Misbehaved { node, why } => {
                self.update_counters(|counters| counters.misbehaved += 1);
                self.context.exchange.ban(node, BanCause::Records, &why);
            }
            ReplicaAction::Rejected(records) => {
                let count = records.len();
                self.update_counters(|counters| counters.rejected_records += count as u64);
                tracing::error!(
                    count,
                    "records were not written: this node's log is as long as mesh.log-max lets it be, \
                     or one is longer than a record may be"
                );
            }
            ReplicaAction::Receipt { id, is_logged } => {
                if let Some(receipt) = self.receipts.remove(&id) {
                    // A background job may have dropped its receiver.
                    let _ = receipt.send(is_logged);
                }
            }
            ReplicaAction::LogFailed(error) => {
                tracing::error!(cause = chain(&error), "the log cannot be used");
            }
            ReplicaAction::Wake(at) => self.wake = Some(self.clock.to_instant(at)),
        }
    }

    /// Sends a request of the replica. The reply comes back as an event.
    fn send_request(&mut self, to: NodeId, id: u64, bytes: Bytes) {
        self.update_counters(|counters| counters.sync_sent_bytes += bytes.len() as u64);
        let context = self.context.clone();
        let counters = self.counters.clone();
        self.requests.spawn(async move {
            let bytes = context.call(to, SyncLogs(bytes)).await.ok();
            let from = to;
            let len = bytes.as_ref().map_or(0, Bytes::len);
            counters.send_modify(|counters| counters.sync_received_bytes += len as u64);
            ReplicaEvent::Response { from, id, bytes }
        });
    }

    fn update_counters(&self, change: impl FnOnce(&mut ReplicationCounters)) {
        self.counters.send_modify(change);
    }
}

/// Returns whether a query must wait until earlier changes of the directory are applied. Such a query makes this node
/// store, sign or administer something, with caches, keys and rights that may have just arrived.
fn must_wait_for_changes(query: &PeerQuery) -> bool {
    matches!(
        query,
        PeerQuery::Keep(_)
            | PeerQuery::KeepAttachments(_)
            | PeerQuery::Sign(_)
            | PeerQuery::Renew { .. }
            | PeerQuery::Redeem(_)
            | PeerQuery::ClusterKey
            | PeerQuery::IsAdmin
    )
}

/// When more changes than this are queued, they collapse into `DirectoryChange::Everything`.
const CHANGES_MAX: usize = 1 << 17;
/// During a flush to disk, this many bytes of records are accepted, which is enough to fill the next segments.
const AHEAD_OF_DISK_MAX: usize = 32 << 10;
/// Queued batches are handed to the replica together, until they have this many records.
const BATCH_LEN: usize = 32;
/// New requests are dropped when a queue has this many events.
pub(crate) const PENDING_MAX: usize = 1024;
/// The replica gets a tick at this interval if it has requested no wake-up.
const IDLE_TICK: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use attic_p2p::ids::CacheId;
    use attic_store::StorePathHash;

    use super::*;

    #[test]
    fn undelivered_changes_are_coalesced() {
        let change = |number: u8| DirectoryChange::Path {
            cache: CacheId::from_bytes([1; 16]),
            hash: StorePathHash::from_bytes([number; 20]),
        };
        let node = NodeId::from_bytes([7; 32]);
        let mut pending = PendingEvents::default();
        pending.push(ReactorEvent::DirectoryChanged(vec![change(1)]));
        pending.push(ReactorEvent::DirectoryChanged(vec![change(2)]));
        pending.push(ReactorEvent::PeerUp(node));
        for _ in 0..2 * CHANGES_MAX {
            pending.push(ReactorEvent::DirectoryChanged(vec![change(3)]));
        }
        let queued = Vec::from(pending.0);
        let [
            ReactorEvent::DirectoryChanged(first),
            ReactorEvent::PeerUp(_),
            ReactorEvent::DirectoryChanged(last),
        ] = &queued[..]
        else {
            panic!("{queued:?}");
        };
        assert_eq!(first[..], [change(1), change(2)]);
        assert_eq!(last[..], [DirectoryChange::Everything]);
    }
}
