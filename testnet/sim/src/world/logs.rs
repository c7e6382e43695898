//! Drives the replica of each host: events in, actions out.

use std::collections::BTreeSet;
use std::time::Duration;

use attic_p2p::directory::DirectoryChange;
use attic_p2p::ids::NodeId;
use attic_p2p::log::LogStore;
use attic_p2p::record::{NarTag, PathRemovalRecord, Record, RemovalReason};
use attic_p2p::replica::{GossipDecision, ReplicaAction, ReplicaEvent};
use attic_p2p::segment::Segment;
use attic_store::StorePathHash;
use bytes::Bytes;

use crate::content::{NarIndex, SimulatedNar};
use crate::event_queue::TraceEventKind;
use crate::index::HostIndex;
use crate::message::HostMessage;
use crate::mutant::Mutant;
use crate::world::{HostTimer, SimulatedWorld};

impl SimulatedWorld {
    /// Passes an event to a running host's replica. Returns its decision on a gossip message, if any.
    pub(crate) fn drive_replica(
        &mut self,
        at: HostIndex,
        event: ReplicaEvent,
    ) -> Option<GossipDecision> {
        let now = self.now();
        let host = &mut self.hosts[at];
        let replica = host.replica.as_mut()?;
        let actions = replica.handle(host.clock.millis(now), event);
        let is_starting = replica.is_starting();
        let mut decision = None;
        for action in actions {
            match action {
                ReplicaAction::Report(given) => decision = Some(given),
                other => self.perform_replica_action(at, other),
            }
        }
        if self.hosts[at].was_starting && !is_starting && self.hosts[at].replica.is_some() {
            self.hosts[at].was_starting = false;
            self.on_log_writable(at);
        }
        decision
    }

    fn perform_replica_action(&mut self, at: HostIndex, action: ReplicaAction) {
        match action {
            ReplicaAction::Publish(bytes) => self.on_segment_written(at, bytes),
            ReplicaAction::Request { to, id, bytes } => self.send_request(at, to, id, bytes),
            ReplicaAction::Respond { id, bytes } => {
                if let Some((requester, id)) = self.hosts[at].pending_requests.remove(&id) {
                    self.send(at, requester, HostMessage::SyncResponse { id, bytes });
                }
            }
            ReplicaAction::Changed(changes) => self.apply_changes(at, &changes),
            ReplicaAction::Misbehaved { node, why } => {
                if let Some(other) = self.index(node) {
                    self.check_blame(at, other, &why);
                    self.ban(at, other, BANNED_FOR);
                }
            }
            ReplicaAction::Rejected(records) => self.check_rejection(at, records.len()),
            ReplicaAction::Wake(when) => {
                let when = self.hosts[at].clock.virtual_time_at(self.now(), when);
                self.hosts[at].wake = Some(when);
                self.set_timer(at, when - self.now(), HostTimer::Replica);
            }
            ReplicaAction::LogFailed(_)
            | ReplicaAction::Report(_)
            | ReplicaAction::Receipt { .. } => {}
        }
    }

    /// Records and publishes a segment that the host appended to its own log.
    fn on_segment_written(&mut self, at: HostIndex, bytes: Bytes) {
        self.trace_event(TraceEventKind::Written, [at as u64, bytes.len() as u64, 0]);
        if let Ok(segment) = Segment::decode(bytes.clone()) {
            self.record_in_ledger(at, &segment);
        }
        self.publish(at, bytes);
    }

    /// Adds an honest node's records to the ledger.
    pub(crate) fn record_in_ledger(&mut self, at: HostIndex, segment: &Segment) {
        if !self.hosts[at].behaviour.is_honest() {
            return;
        }
        let author = segment.head().node;
        for entry in segment.entries() {
            let dot = entry.dot(author);
            match entry.record.decode() {
                Record::Path(path) => {
                    let hash = *path.info.path.hash();
                    self.ledger.announced.entry(hash).or_default().push(dot);
                    if let Some(nar) = self.content.by_hash(&hash) {
                        self.hosts[at].store.unannounced.remove(&nar);
                    }
                }
                Record::Remove(del) => {
                    for removed in del.dots {
                        self.ledger.removed.entry(removed).or_default().push(dot);
                    }
                }
                _ => {}
            }
        }
    }

    fn send_request(&mut self, at: HostIndex, to: NodeId, id: u64, bytes: Bytes) {
        if !self.has_mutant(Mutant::NeverCompares)
            && let Some(to) = self.index(to)
            && self.hosts[at].links.contains_key(&to)
        {
            self.send(at, to, HostMessage::SyncRequest { id, bytes });
            let since = self.hosts[at].clock.monotonic(self.now());
            self.hosts[at].open_requests.insert(id, (to, since));
            self.check_request(at, id);
        }
    }

    pub(crate) fn request_arrived(
        &mut self,
        from: HostIndex,
        at: HostIndex,
        their_id: u64,
        bytes: Bytes,
    ) {
        let host = &mut self.hosts[at];
        host.next_request_id += 1;
        let id = host.next_request_id;
        if host.pending_requests.len() >= REQUESTS_PENDING_MAX {
            host.pending_requests.pop_first();
        }
        host.pending_requests.insert(id, (from, their_id));
        let from = self.hosts[from].node;
        self.drive_replica(at, ReplicaEvent::Request { from, id, bytes });
    }

    pub(crate) fn response_arrived(
        &mut self,
        from: HostIndex,
        at: HostIndex,
        id: u64,
        bytes: Option<Bytes>,
    ) {
        self.hosts[at].open_requests.remove(&id);
        let from = self.hosts[from].node;
        self.drive_replica(at, ReplicaEvent::Response { from, id, bytes });
    }

    pub(crate) fn replica_wake(&mut self, at: HostIndex) {
        if self.hosts[at].wake == Some(self.now()) {
            self.hosts[at].wake = None;
            self.drive_replica(at, ReplicaEvent::Tick);
        }
    }

    /// Applies directory changes to the host's served paths, downloads and gate.
    fn apply_changes(&mut self, at: HostIndex, changes: &[DirectoryChange]) {
        self.check_logs_never_shrink(at);
        let mut everything = false;
        let mut members = false;
        for change in changes {
            match change {
                DirectoryChange::Path { hash, .. } => self.refresh_path(at, *hash),
                DirectoryChange::Holders(tag) => self.holders_changed(at, *tag),
                DirectoryChange::Member(_) => members = true,
                DirectoryChange::Cache(_) | DirectoryChange::Everything => everything = true,
                DirectoryChange::Attachment { .. }
                | DirectoryChange::Grant(_)
                | DirectoryChange::Pin { .. }
                | DirectoryChange::PromiseWithdrawn(_)
                | DirectoryChange::Durable(_) => {}
            }
        }
        if members || everything {
            self.members_changed(at);
        }
        if everything {
            self.refresh_paths(at);
        }
    }

    /// Updates the gate and bans revoked peers.
    fn members_changed(&mut self, at: HostIndex) {
        let host = &self.hosts[at];
        if let Some(directory) = host.directory() {
            host.gate.take_revocations(directory);
        }
        if self.has_mutant(Mutant::AdmitsAnybody) {
            return;
        }
        let linked = host.links.keys().copied();
        let out = linked.filter(|other| host.gate.is_revoked(self.hosts[*other].node));
        for other in out.collect::<Vec<_>>() {
            self.ban(at, other, REVOKED_FOR);
        }
    }

    pub(crate) fn refresh_paths(&mut self, at: HostIndex) {
        let cache = self.credentials.cache();
        let Some(directory) = self.hosts[at].directory() else {
            return;
        };
        let mut hashes = self.hosts[at].shown.clone();
        hashes.extend(directory.paths(cache, None, usize::MAX));
        let rows = self.hosts[at].store.rows.iter();
        hashes.extend(rows.map(|nar| self.content.nars[*nar].hash));
        for hash in hashes {
            self.refresh_path(at, hash);
        }
    }

    /// Recomputes whether the host serves a path.
    pub(crate) fn refresh_path(&mut self, at: HostIndex, hash: StorePathHash) {
        let nar = self.content.by_hash(&hash);
        let announced = self.has_valid_record(at, hash);
        if !announced && let Some(nar) = nar {
            self.prune(at, nar);
        }
        let host = &mut self.hosts[at];
        let row = nar.is_some_and(|nar| host.store.rows.contains(&nar));
        let shows = announced || row;
        let changed = if shows {
            host.shown.insert(hash)
        } else {
            host.shown.remove(&hash)
        };
        if changed {
            let note = if shows {
                TraceEventKind::Shown
            } else {
                TraceEventKind::Hidden
            };
            self.trace_event(note, [at as u64, nar.unwrap_or(usize::MAX) as u64, 0]);
            if let Some(nar) = nar {
                self.measurements
                    .record_visible(self.events.now(), at, nar, shows);
            }
        }
        if shows {
            self.check_served_path(at, hash);
            if let Some(nar) = nar {
                self.maybe_begin_download(at, nar);
            }
        }
    }

    fn has_valid_record(&self, at: HostIndex, hash: StorePathHash) -> bool {
        let Some(replica) = &self.hosts[at].replica else {
            return false;
        };
        let directory = replica.directory();
        let cache = self.credentials.cache();
        if self.has_mutant(Mutant::BelievesAnyRecord) {
            return has_any_record(replica.log(), hash);
        }
        let found = directory.path(replica.log(), cache, hash);
        found.expect("a simulated log can be read").is_some()
    }

    /// Removes a local row once the path has no records left.
    fn prune(&mut self, at: HostIndex, nar: NarIndex) {
        if self.has_mutant(Mutant::ForgetsRemovals) && self.hosts[at].incarnation > 1 {
            return;
        }
        let hash = self.content.nars[nar].hash;
        let cache = self.credentials.cache();
        let host = &mut self.hosts[at];
        let dots = host.directory().map(|view| view.live_dots(cache, hash));
        if dots.unwrap_or_default().is_empty() && !host.store.unannounced.contains(&nar) {
            host.store.rows.remove(&nar);
        }
    }

    /// Publishes pending paths and held NARs once the log is writable.
    fn on_log_writable(&mut self, at: HostIndex) {
        let Some(directory) = self.hosts[at].directory() else {
            return;
        };
        let me = self.hosts[at].node;
        let store = &self.hosts[at].store;
        let nars = &self.content.nars;
        let announced = BTreeSet::from_iter(directory.stored_by(me));
        let stored: BTreeSet<NarTag> = store.complete.iter().map(|nar| nars[*nar].tag).collect();
        let paths = store.unannounced.iter().map(|nar| &nars[*nar].path);
        let mut records: Vec<Record> = paths.cloned().map(Record::Path).collect();
        let new = Vec::from_iter(&stored - &announced);
        records.extend(new.chunks(TAGS_MAX).map(Vec::from).map(Record::Have));
        if self.hosts[at].behaviour.is_honest() {
            let gone = Vec::from_iter(&announced - &stored);
            records.extend(gone.chunks(TAGS_MAX).map(Vec::from).map(Record::Release));
        }
        if directory.member(me).is_none() {
            records.push(Record::Member(self.hosts[at].certificate.clone()));
        }
        if !records.is_empty() {
            self.drive_replica(at, ReplicaEvent::Local(records));
        }
    }

    /// A path is pushed at a host: it is published there at once, and announced.
    pub(crate) fn push(&mut self, at: HostIndex, nar: NarIndex) {
        let store = &mut self.hosts[at].store;
        store.complete.insert(nar);
        store.rows.insert(nar);
        store.unannounced.insert(nar);
        let SimulatedNar { hash, tag, .. } = self.content.nars[nar];
        self.measurements.record_push(self.now(), nar);
        self.refresh_path(at, hash);
        let path = self.content.nars[nar].path.clone();
        let records = vec![Record::Path(path), Record::Have(vec![tag])];
        self.drive_replica(at, ReplicaEvent::Local(records));
    }

    /// Removes all records of a path that the host knows.
    pub(crate) fn remove(&mut self, at: HostIndex, nar: NarIndex) {
        let hash = self.content.nars[nar].hash;
        let Some(directory) = self.hosts[at].directory() else {
            return;
        };
        let dots = directory.live_dots(self.credentials.cache(), hash);
        if dots.is_empty() || !self.hosts[at].shown.contains(&hash) {
            return;
        }
        let now = self.now();
        self.measurements.record_removal(now, nar);
        let store = &mut self.hosts[at].store;
        store.rows.remove(&nar);
        store.unannounced.remove(&nar);
        let reason = RemovalReason::Removed;
        let del = Record::Remove(PathRemovalRecord { dots, reason });
        self.drive_replica(at, ReplicaEvent::Local(vec![del]));
    }

    /// Publishes a revocation of `who`, signed with the cluster key, from host `at`.
    pub(crate) fn revoke(&mut self, at: HostIndex, who: HostIndex) {
        let node = self.hosts[who].node;
        let upto = self.hosts[at].last_seq(node);
        let revocation = self.credentials.revocation(node, upto);
        self.oracle.revoked.insert(who, upto);
        self.drive_replica(at, ReplicaEvent::Local(vec![Record::Revoke(revocation)]));
    }
}

/// Whether any log has a record of the path, valid or not.
fn has_any_record(log: &dyn LogStore, hash: StorePathHash) -> bool {
    let is_it = |record| matches!(record, Record::Path(path) if *path.info.path.hash() == hash);
    log.nodes().into_iter().any(|node| {
        let mut segments =
            (1..=log.last_seq(node)).filter_map(|seq| log.segment(node, seq).ok()?);
        segments.any(|segment| segment.entries().any(|entry| is_it(entry.record.decode())))
    })
}

/// A real node's ban times for misbehaving and revoked members.
const BANNED_FOR: Duration = Duration::from_mins(10);
const REVOKED_FOR: Duration = Duration::from_hours(1);
/// Limit on peer requests awaiting the replica, which answers each immediately.
pub(crate) const REQUESTS_PENDING_MAX: usize = 64;
/// Tags in one record.
const TAGS_MAX: usize = 1024;
