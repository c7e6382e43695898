//! A node's copy of all logs. Writes and publishes its own log and fetches missing segments.
//!
//! The bucket has a copy of the logs too, so that they survive the loss of all nodes.
//!
//! The replica uses no clock, randomness or network: [`Replica::handle`] takes an event and returns actions. It writes
//! to its [`LogStore`] directly, because every folded segment must be stored.
//!
//! Gossip only speeds things up. The replica compares log tips with a peer and fetches the difference
//! ([`crate::reconcile`]) on connect, three times a minute with a random peer, when a segment arrives before its
//! predecessors, and when gossip to a peer was dropped. One such sync is a session.
//!
//! **Own log.** Writing two segments with one number is a fork and gets the node excluded forever. A node whose disk
//! was rolled back would do this unknowingly, so it first queries a peer for the tip of its own log and fetches any
//! lost segments; see [`Replica::is_starting`].
//!
//! **Size limit.** Every node stores every log, so one member could fill all disks. Segments beyond
//! [`ReplicaSetup::log_len_max`] are refused until a checkpoint shortens the log. Earlier segments still count.
//!
//! **Corruption.** The log is verified periodically, and the folded state is compared with peers. Both are repaired
//! from signed segments only, see [`Replica::repair_stats`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::directory::{Directory, DirectoryChange, FoldResult, RecordUnsealer, SegmentRejection};
use crate::identity::Identity;
use crate::ids::NodeId;
use crate::log::{LogError, LogStore};
use crate::membership::certificate::Certificate;
use crate::membership::genesis::ClusterGenesis;
use crate::record::Record;
use crate::replica::checkpoint_parts::CheckpointWriter;
use crate::replica::peers::{PeerTipsMap, SyncScheduler};
use crate::replica::record_queue::{RecordQueue, StagedSegment};
use crate::replica::repair_state::RepairState;
use crate::replica::waiting::WaitingSegments;
use crate::segment::{ForkProof, Segment, SegmentKind};
use crate::signed::Signed;
use crate::time::UnixMillis;

pub use crate::replica::peers::{PeerLag, SyncProgress};
pub use crate::replica::repair_state::RepairStats;

mod checkpoint;
mod checkpoint_parts;
mod lag; // Estimates how far this node and each peer are apart.
mod pace; // Sizes requests by a peer's speed.
mod peers; // Schedules the sessions.
mod pull;
mod record_queue;
mod repair;
mod repair_state;
mod sync; // Compares tips with a peer, and serves its requests.
mod waiting; // Buffers segments that came too early.
mod write;

/// Owns the logs, the directory folded from them, and the records and segments that wait to be added.
///
/// A segment is in `log` before `directory` or a peer sees it. This node signs segments only in the `Running` phase,
/// one at a time. `actions` is empty between events. A segment goes to `waiting` if earlier ones of its own log are
/// missing (`SegmentRejection::Gap`), or if it depends on a missing part of another log (`SegmentRejection::Waiting`).
///
/// | file | changes |
/// |---|---|
/// | this one | `phase`; fills `queue`; puts segments into `log` and `directory`, or into `waiting` |
/// | `write.rs`, `checkpoint.rs` | sign records from `queue` or `checkpoint` into `staged`, which waits for the disk |
/// | `sync.rs`, `pull.rs`, `lag.rs` | `sync` (the sessions with peers) and `lags` (how far each peer is ahead) |
/// | `repair.rs`, `repair/compare.rs` | `repair`; replace a damaged segment, or the whole `directory` |
pub struct Replica<L> {
    me: NodeId,
    identity: Identity,
    certificate: Signed<Certificate>,
    directory: Directory,
    log: L,
    phase: WritePhase,
    /// Whether this node had never caught up with its cluster when it started.
    is_newcomer: bool,
    queue: RecordQueue,
    staged: Option<StagedSegment>,
    checkpoint: Option<CheckpointWriter>,
    waiting: WaitingSegments,
    sync: SyncScheduler,
    lags: PeerTipsMap,
    log_len_max: u64,
    /// Authors whose logs hit the size limit, and when to resume fetching them.
    too_long: BTreeMap<NodeId, UnixMillis>,
    repair: RepairState,
    /// Whether this instance has written to this node's log.
    has_written: bool,
    /// The length of this node's log after the last scan or checkpoint; 0 before the first.
    scanned_len: u64,
    /// The time for which a `Tick` was last requested.
    wake: Option<UnixMillis>,
    /// The output of the event being handled.
    actions: Vec<ReplicaAction>,
}

pub struct ReplicaSetup<L> {
    /// Signs this node's log.
    pub identity: Identity,
    pub genesis: ClusterGenesis,
    /// This node's certificate, the first record of its log.
    pub certificate: Signed<Certificate>,
    pub unseal: Arc<dyn RecordUnsealer>,
    /// The storage for the segments of all members' logs.
    pub log: L,
    /// Maximum bytes of one node's log. Doubled while a checkpoint is arriving.
    pub log_len_max: u64,
    /// The seed for all random choices.
    pub seed: u64,
}

#[derive(Clone, Debug)]
pub enum ReplicaEvent {
    /// Records to publish, without a receipt.
    Local(Vec<Record>),
    /// Records to publish. The replica reports the outcome in a [`ReplicaAction::Receipt`] with this id.
    Commit {
        /// Chosen by the caller.
        id: u64,
        records: Vec<Record>,
    },
    /// A segment came by gossip.
    Gossip {
        from: NodeId,
        bytes: Bytes,
    },
    /// A peer's request. The replica replies with a [`ReplicaAction::Respond`] with this id.
    Request {
        from: NodeId,
        /// Chosen by the caller.
        id: u64,
        bytes: Bytes,
    },
    /// A peer has replied to a [`ReplicaAction::Request`].
    Response {
        from: NodeId,
        id: u64,
        /// The message; `None` if the request failed.
        bytes: Option<Bytes>,
    },
    /// Segments read from the cluster's bucket. Invalid ones are not blamed on any peer.
    FromBucket(Vec<Bytes>),
    PeerUp(NodeId),
    PeerDown(NodeId),
    /// Gossip to this peer was dropped.
    GossipDropped(NodeId),
    /// The time of the last [`ReplicaAction::Wake`] has come, or a disk write has ended. Extra ticks do no harm.
    Tick,
}

#[derive(Debug)]
pub enum ReplicaAction {
    /// Gossip this message.
    Publish(Bytes),
    /// Report this decision about the last [`ReplicaEvent::Gossip`] to gossipsub.
    Report(GossipDecision),
    /// Send this request. The replica has no deadline for it: a [`ReplicaEvent::Response`] or a
    /// [`ReplicaEvent::PeerDown`] must follow.
    Request {
        to: NodeId,
        /// Identifies the response.
        id: u64,
        /// At most [`crate::reconcile::REQUEST_LEN_MAX`].
        bytes: Bytes,
    },
    /// Reply to a peer's request.
    Respond {
        id: u64,
        /// At most [`crate::reconcile::RESPONSE_LEN_MAX`]; empty if the request was malformed.
        bytes: Bytes,
    },
    /// The directory may have changed.
    Changed(Vec<DirectoryChange>),
    /// A peer violated the protocol.
    Misbehaved {
        node: NodeId,
        /// A human-readable reason.
        why: String,
    },
    /// Records of [`ReplicaEvent::Local`] that were refused because they cannot be written or the queue is full.
    Rejected(Vec<Record>),
    /// The outcome of a [`ReplicaEvent::Commit`].
    Receipt {
        /// The event's id.
        id: u64,
        /// Whether all its records are on disk and in the directory. If not, some never will be.
        is_logged: bool,
    },
    /// Log storage failed. Failed writes are retried.
    LogFailed(LogError),
    /// Send [`ReplicaEvent::Tick`] at this time. Replaces any earlier timer.
    Wake(UnixMillis),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GossipDecision {
    Accept,
    Ignore,
    /// Drop the message and penalise the sender.
    Reject,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaBacklog {
    /// Bytes of records that are not written yet.
    pub queued_bytes: usize,
    /// Bytes of segments that came before their predecessors.
    pub waiting_bytes: usize,
    /// Active sync sessions started by this node.
    pub sessions: usize,
}

impl ReplicaBacklog {
    /// Most bytes of records that wait to be written; more are rejected.
    pub const QUEUED_BYTES_MAX: usize = record_queue::WAITING_BYTES_MAX;
    /// Most bytes of segments that wait for others; when they are reached, all are dropped.
    pub const WAITING_BYTES_MAX: usize = waiting::BYTES_MAX;
    pub const SESSIONS_MAX: usize = peers::SESSIONS_MAX;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WritePhase {
    /// Not yet: peers may have later segments of the log.
    Starting {
        /// When the start timeout began. With `None`, `update_phase` begins it.
        since: Option<UnixMillis>,
        /// The log's highest known segment, from the disk or from peers.
        known_end: u64,
        /// Whether the disk lost a part.
        damaged: bool,
    },
    Running,
    /// Never again: this node's log was forked or dropped.
    Retired,
}

impl<L: LogStore> Replica<L> {
    /// Creates a replica by folding the stored log.
    pub fn new(setup: ReplicaSetup<L>) -> Result<Replica<L>, LogError> {
        let me = setup.identity.node_id();
        let mut log = setup.log;
        let last = log.last_seq(me);
        let directory = Directory::load(setup.genesis, setup.unseal, &mut log)?;
        let phase = WritePhase::Starting {
            since: None,
            known_end: last,
            damaged: directory.seq(me) < last,
        };
        Ok(Replica {
            me,
            identity: setup.identity,
            certificate: setup.certificate,
            directory,
            log,
            phase,
            is_newcomer: false,
            queue: RecordQueue::default(),
            staged: None,
            checkpoint: None,
            waiting: WaitingSegments::default(),
            sync: SyncScheduler::new(setup.seed),
            lags: PeerTipsMap::default(),
            log_len_max: setup.log_len_max,
            too_long: BTreeMap::new(),
            repair: RepairState::default(),
            has_written: false,
            scanned_len: 0,
            wake: None,
            actions: Vec::new(),
        })
    }

    /// Makes the log writable at once, in a cluster that was just founded: no peer can have segments of it.
    pub fn start_first_log(&mut self) {
        self.phase = WritePhase::Running;
    }

    /// Declares that this node is *joining*: it has never fetched all logs of its cluster. That lasts until it has
    /// synced with a peer that is not joining itself. The node writes nothing until such a peer has replied, because
    /// it may have been a member before, with a log that it has lost.
    pub fn start_as_newcomer(&mut self) {
        self.is_newcomer = true;
    }

    fn is_joining(&self) -> bool {
        self.is_newcomer && !self.sync.has_caught_up
    }

    /// Handles an event and returns the actions to run.
    ///
    /// May block on the log. Work per call is bounded, with two exceptions: writing a checkpoint,
    /// and a full refold after a mismatch with a peer (at most once an hour).
    pub fn handle(&mut self, now: UnixMillis, event: ReplicaEvent) -> Vec<ReplicaAction> {
        match event {
            ReplicaEvent::Local(records) => _ = self.publish(now, records),
            ReplicaEvent::Commit { id, records } => {
                if self.publish(now, records) {
                    self.queue.add_receipt(id);
                } else {
                    let is_logged = false;
                    self.actions.push(ReplicaAction::Receipt { id, is_logged });
                }
            }
            ReplicaEvent::Gossip { from, bytes } => self.receive_gossip(now, from, bytes),
            ReplicaEvent::Request { from, id, bytes } => self.respond(now, from, id, &bytes),
            ReplicaEvent::Response { from, id, bytes } => {
                self.receive_response(now, from, id, bytes)
            }
            ReplicaEvent::FromBucket(segments) => self.receive_from_bucket(now, segments),
            ReplicaEvent::PeerUp(node) => self.sync.peer_up(node),
            ReplicaEvent::PeerDown(node) => {
                self.sync.peer_down(node);
                self.lags.remove(&node);
            }
            ReplicaEvent::GossipDropped(node) => self.sync.on_gossip_dropped(now, node),
            ReplicaEvent::Tick => self.wake = None,
        }
        self.run_due_work(now);
        std::mem::take(&mut self.actions)
    }

    /// The directory, as folded from the logs so far.
    pub fn directory(&self) -> &Directory {
        &self.directory
    }

    /// The log storage, from which the bodies of records are read.
    pub fn log(&self) -> &L {
        &self.log
    }

    /// The log storage, for syncing it to disk. The caller must not change its segments.
    pub fn log_mut(&mut self) -> &mut L {
        &mut self.log
    }

    /// Returns the log storage, to simulate a restart.
    #[cfg(feature = "testing")]
    pub fn into_log(self) -> L {
        self.log
    }

    /// Whether writes are blocked because peers may have later segments of this node's log.
    ///
    /// Lasts until one peer has responded, or for three seconds without peers. There is no timeout
    /// if the disk is known to have lost part of the log, or while this node is joining.
    pub fn is_starting(&self) -> bool {
        matches!(self.phase, WritePhase::Starting { .. })
    }

    /// Whether this node has, at some point since the start, fetched all acceptable segments of a peer.
    pub fn has_caught_up(&self) -> bool {
        self.sync.has_caught_up
    }

    /// Whether writing has stopped because this node's log was forked or dropped. The node needs a new identity.
    pub fn is_retired(&self) -> bool {
        self.phase == WritePhase::Retired
    }

    pub fn is_too_long(&self, node: NodeId) -> bool {
        self.too_long.contains_key(&node)
    }

    pub fn too_long_count(&self) -> usize {
        self.too_long.len()
    }

    /// Pending work, for metrics.
    pub fn backlog(&self) -> ReplicaBacklog {
        ReplicaBacklog {
            queued_bytes: self.queue.bytes,
            waiting_bytes: self.waiting.bytes,
            sessions: self.sync.sessions.len(),
        }
    }

    /// Switches to new keys, decrypts previously unreadable records and returns the possible changes.
    ///
    /// **Errors**: the log cannot be read; the replica must not be used then.
    pub fn set_keys(
        &mut self,
        unseal: Arc<dyn RecordUnsealer>,
    ) -> Result<Vec<DirectoryChange>, LogError> {
        self.directory.set_unsealer(unseal, &mut self.log)
    }

    /// Does the writing, repairs and syncs that are due, and sets the timer to the earliest of their next deadlines.
    fn run_due_work(&mut self, now: UnixMillis) {
        self.update_phase(now);
        if self.phase == WritePhase::Running {
            self.publish_uncarried(now);
            self.flush(now);
        } else {
            self.abandon_write();
        }
        self.send_receipts();
        self.run_repair(now);
        self.start_sessions(now);
        let write_at = match self.phase {
            WritePhase::Starting { since, damaged, .. } if !damaged => {
                since.and_then(|since| Some(since.plus(self.start_timeout()?)))
            }
            WritePhase::Running if self.staged.is_none() => self.queue.due_at(),
            WritePhase::Starting { .. } | WritePhase::Running | WritePhase::Retired => None,
        };
        let repair = self.repair.next_wake(self.sync.has_peers());
        let wakes = [write_at, self.sync.next_wake(), repair];
        let next = wakes.into_iter().flatten().min();
        if next != self.wake {
            self.actions.extend(next.map(ReplicaAction::Wake));
        }
        self.wake = next;
    }

    /// Enables writing once the tip of this node's log is known.
    fn update_phase(&mut self, now: UnixMillis) {
        // A node whose log is forked or dropped is no member any more.
        if self.directory.has_forked(self.me) || self.directory.is_forgotten(self.me) {
            self.phase = WritePhase::Retired;
        }
        let last = self.log.last_seq(self.me);
        if self.phase == WritePhase::Running && last > self.directory.seq(self.me) {
            // A refold stopped at a damaged segment, so the next number is already taken.
            self.phase = WritePhase::Starting {
                since: None,
                known_end: last,
                damaged: true,
            };
        }
        let timeout = self.start_timeout();
        if let WritePhase::Starting {
            since,
            known_end,
            damaged,
        } = &mut self.phase
        {
            let complete = self.directory.seq(self.me) >= *known_end;
            let since = *since.get_or_insert(now);
            let waited = timeout.is_some_and(|timeout| now >= since.plus(timeout));
            // Writing is safe once this node has all of its log that a peer knows. The timeout keeps a lone node going.
            if (complete && self.sync.knows_own_tip) || (waited && !*damaged) {
                self.phase = WritePhase::Running;
            }
        }
    }

    fn start_timeout(&self) -> Option<Duration> {
        if self.is_joining() {
            None
        } else if self.sync.has_peers() {
            Some(START_TIMEOUT_WITH_PEERS)
        } else {
            Some(START_TIMEOUT_ALONE)
        }
    }

    /// Restarts the timeout of the `Starting` phase after a segment of `author` has arrived, if that is this node, or
    /// if this node's next segment has arrived but waits for another log.
    fn prolong_start(&mut self, now: UnixMillis, author: NodeId) {
        if (author == self.me || self.is_blocked(self.me))
            && let WritePhase::Starting { since, .. } = &mut self.phase
        {
            *since = Some(now);
        }
    }

    /// Records a peer's tip for this node's log. If that is ahead, writing waits, unless a segment is written already.
    fn record_own_tip(&mut self, now: UnixMillis, seq: u64) {
        let is_ahead = seq > self.directory.seq(self.me);
        match &mut self.phase {
            WritePhase::Starting { known_end, .. } => *known_end = seq.max(*known_end),
            WritePhase::Running if is_ahead && !self.has_written => {
                self.phase = WritePhase::Starting {
                    since: Some(now),
                    known_end: seq,
                    damaged: false,
                };
            }
            WritePhase::Running | WritePhase::Retired => {}
        }
    }

    /// Queues records, and returns whether all were accepted. A record that refers to records of another log, as a
    /// removal does, is refused unless those are already folded here.
    fn publish(&mut self, now: UnixMillis, records: Vec<Record>) -> bool {
        let mut rejected = Vec::new();
        for record in records {
            let has_capacity = self.phase != WritePhase::Retired && self.has_capacity_for(&record);
            if !has_capacity || !self.directory.may_publish(self.me, &record) {
                rejected.push(record);
                continue;
            }
            if let Record::Member(certificate) = &record
                && certificate.value().node == self.me
            {
                self.certificate = certificate.clone();
            }
            if !self.queue.push(now, &record) {
                rejected.push(record);
            }
        }
        if rejected.is_empty() {
            return true;
        }
        self.actions.push(ReplicaAction::Rejected(rejected));
        false
    }

    /// Whether this node's log has capacity for the record. The last eighth is reserved for removals and cluster
    /// administration. The record's length is ignored, since otherwise only some of the records of a long, split path
    /// might be accepted.
    fn has_capacity_for(&self, record: &Record) -> bool {
        match record {
            // A sealed record may be a removal too: of paths, or of a promise to keep them.
            Record::Sealed(sealed) if self.is_nearly_full() => {
                let inside = self.directory.unseal_record(self.me, sealed);
                matches!(inside, Some(Record::Tombstones(_) | Record::Withdraw(_)))
            }
            Record::Path(_)
            | Record::Promise(_)
            | Record::Notes(_)
            | Record::Attachment(_)
            | Record::PathPart(_)
            | Record::Have(_)
            | Record::Touch(_)
            | Record::Pin(_)
            | Record::Sealed(_) => !self.is_nearly_full(),
            Record::Member(_)
            | Record::Revoke(_)
            | Record::Cache(_)
            | Record::Grant(_)
            | Record::Release(_)
            | Record::Unpin(_)
            | Record::Remove(_)
            | Record::Fork(_)
            | Record::DependsOn(_)
            | Record::Left(_)
            | Record::Durable(_)
            | Record::RevokedTokens(_)
            | Record::Rights(_)
            | Record::AdminNote(_)
            | Record::Tombstones(_)
            | Record::Withdraw(_)
            | Record::Contact(_)
            | Record::Presence(_)
            | Record::Forget(_)
            | Record::Unknown { .. } => true,
        }
    }

    fn is_nearly_full(&self) -> bool {
        let queued_bytes = self.queue.bytes as u64;
        // New records follow the checkpoint, which replaces the rest of the log.
        let len = match &self.checkpoint {
            Some(checkpoint) => checkpoint.len_bytes,
            None => self.log.len_bytes(self.me),
        };
        !self.queue.has_capacity() || len + queued_bytes >= self.log_len_max / 8 * 7
    }

    /// Queues the fork proofs, revocations and `Forget` records that are in no valid log, so that other members learn
    /// them. Either this node has detected them itself, or their only log no longer counts.
    fn publish_uncarried(&mut self, now: UnixMillis) {
        if self.queue.bytes == 0 {
            for record in self.directory.uncarried_records() {
                // A record that does not fit stays uncarried and is tried again.
                self.queue.push(now, &record);
            }
        }
    }

    fn receive_gossip(&mut self, now: UnixMillis, from: NodeId, bytes: Bytes) {
        let outcome = self.receive(now, from, bytes);
        if let Err(SegmentRejection::Gap { .. } | SegmentRejection::Waiting(_)) = outcome {
            self.sync.sync_soon(from);
        }
        let decision = match outcome {
            // The log's first segment is missing, and with it the certificate that shows its author to be a member.
            Err(SegmentRejection::Gap { next: 1 }) => GossipDecision::Ignore,
            Ok(()) | Err(SegmentRejection::Gap { .. } | SegmentRejection::Waiting(_)) => {
                GossipDecision::Accept
            }
            Err(refused) if refused.is_misbehaviour() => GossipDecision::Reject,
            Err(_) => GossipDecision::Ignore,
        };
        self.actions.push(ReplicaAction::Report(decision));
    }

    fn receive_from_bucket(&mut self, now: UnixMillis, segments: Vec<Bytes>) {
        let mut has_new_segments = false;
        for bytes in segments {
            self.preview_forgets(bytes.clone());
            // The bucket is no peer, so this node stands in as the sender.
            if self.receive_one(now, self.me, bytes).is_ok() {
                has_new_segments = true;
                self.retry_waiting();
            }
        }
        if has_new_segments {
            self.sync.has_new_from_bucket = true;
            // Segments from the bucket are not gossiped, and a peer may have no bucket to read them from.
            self.sync.sync_with_all(now);
        }
    }

    /// Folds a peer's segment and any segments that were waiting for it. Reports the peer if it has misbehaved.
    fn receive(
        &mut self,
        now: UnixMillis,
        from: NodeId,
        bytes: Bytes,
    ) -> Result<(), SegmentRejection> {
        let outcome = self.receive_one(now, from, bytes);
        match &outcome {
            Ok(()) => self.retry_waiting(),
            Err(refused) if refused.is_misbehaviour() => self.report(from, refused.to_string()),
            Err(_) => {}
        }
        outcome
    }

    /// Verifies a segment and folds it. One that came too early is buffered, and one that proves a fork is acted on.
    fn receive_one(
        &mut self,
        now: UnixMillis,
        from: NodeId,
        bytes: Bytes,
    ) -> Result<(), SegmentRejection> {
        let segment = Segment::decode(bytes)?;
        // Duplicates are common, so skip their signature check.
        let checked = self.directory.check(&segment, &self.log);
        if let Err(SegmentRejection::Duplicate | SegmentRejection::WrongCluster) = checked {
            return checked;
        }
        segment.verify()?;
        let author = segment.head().node;
        let is_fork = matches!(checked, Err(SegmentRejection::Fork(_)));
        if author == self.me && self.phase == WritePhase::Running && !is_fork {
            // Once this node is writing, only it may append to its log.
            return Err(SegmentRejection::Duplicate);
        }
        if author != self.me && self.exceeds_size_limit(&segment) {
            self.too_long.insert(author, now.plus(TOO_LONG_PAUSE));
            return Err(SegmentRejection::LogTooLong);
        }
        let outcome = checked.and_then(|()| self.add_checked_segment(&segment));
        match &outcome {
            // Without the log's first segment, its author is not known to be a member, so nothing is buffered.
            Err(SegmentRejection::Gap { next: 1 }) => {}
            Err(SegmentRejection::Gap { .. } | SegmentRejection::Waiting(_)) => {
                self.record_peer_tip(from, author, segment.head().seq);
                self.waiting.add(segment);
            }
            Err(SegmentRejection::Fork(proof)) => {
                let proof = ForkProof::clone(proof);
                match self.directory.add_fork_proof(proof, &mut self.log) {
                    Ok(folded) => self.actions.push(ReplicaAction::Changed(folded.changes)),
                    Err(error) => self.actions.push(ReplicaAction::LogFailed(error)),
                }
            }
            Ok(()) | Err(_) => {}
        }
        outcome
    }

    /// Whether the segment would make its log too long. A checkpoint gets twice the limit, because it arrives before
    /// the segments it replaces are deleted.
    fn exceeds_size_limit(&self, segment: &Segment) -> bool {
        let max = match segment.head().kind {
            SegmentKind::Append => self.log_len_max,
            SegmentKind::Checkpoint { .. } => self.log_len_max.saturating_mul(2),
        };
        let len = self.log.len_bytes(segment.head().node);
        len + segment.bytes().len() as u64 > max
    }

    fn report(&mut self, node: NodeId, why: String) {
        self.actions.push(ReplicaAction::Misbehaved { node, why });
    }

    fn add_segment(&mut self, segment: &Segment) -> Result<(), SegmentRejection> {
        self.directory.check(segment, &self.log)?;
        self.add_checked_segment(segment)
    }

    fn add_checked_segment(&mut self, segment: &Segment) -> Result<(), SegmentRejection> {
        let folded = self.directory.add_checked_segment(segment, &mut self.log)?;
        self.too_long.remove(&segment.head().node);
        self.report_fold(folded);
        Ok(())
    }

    fn report_fold(&mut self, folded: FoldResult) {
        if !folded.changes.is_empty() {
            self.actions.push(ReplicaAction::Changed(folded.changes));
        }
        // A completed checkpoint makes the segments before it obsolete.
        for (node, seq) in folded.obsolete_before {
            if let Err(error) = self.log.forget_before(node, seq) {
                self.actions.push(ReplicaAction::LogFailed(error));
            }
        }
    }

    /// Looks for `Forget` records in a segment before it is folded. The logs that they name will never arrive, so the
    /// segments that wait for those logs are folded now. They may be the very ones that this segment has to follow.
    fn preview_forgets(&mut self, bytes: Bytes) {
        let Ok(segment) = Segment::decode(bytes) else {
            return;
        };
        match self.directory.preview_forgets(&segment, &mut self.log) {
            Ok(Some(folded)) => {
                self.report_fold(folded);
                self.retry_waiting();
            }
            Ok(None) => {}
            Err(error) => self.actions.push(ReplicaAction::LogFailed(error)),
        }
    }

    /// Folds the waiting segments that are next in their logs, until none of them can be folded.
    fn retry_waiting(&mut self) {
        let mut progress = true;
        while progress {
            progress = false;
            for segment in self.waiting.take_next_segments(&self.directory) {
                if segment.head().node != self.me && self.exceeds_size_limit(&segment) {
                    continue;
                }
                match self.add_segment(&segment) {
                    Ok(()) => progress = true,
                    Err(SegmentRejection::Waiting(_)) => self.waiting.add(segment),
                    // The segment is fetched and checked again if needed.
                    Err(_) => {}
                }
            }
        }
    }
}

/// Delay before an oversized log is fetched again.
const TOO_LONG_PAUSE: Duration = Duration::from_mins(5);

/// How long a starting node waits for a first peer before it writes.
const START_TIMEOUT_ALONE: Duration = Duration::from_secs(3);
/// How long it waits for a first reply, or for more of its own log, when there are peers.
const START_TIMEOUT_WITH_PEERS: Duration = Duration::from_secs(30);
