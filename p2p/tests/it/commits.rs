//! A commit is confirmed when its records are in the log, and no sooner.

use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::sync::Arc;

use attic_p2p::directory::KeylessUnsealer;
use attic_p2p::ids::NodeId;
use attic_p2p::log::{LogError, LogStore, MemoryLog};
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::record::{RECORD_LEN_MAX, Record};
use attic_p2p::replica::{Replica, ReplicaAction, ReplicaEvent, ReplicaSetup};
use attic_p2p::time::UnixMillis;
use bytes::Bytes;

use crate::cluster::{ClusterFixture, path_hash};

#[test]
fn what_was_confirmed_survives_a_crash() {
    let mut node = LoneReplica::new();
    node.commit(0, vec![node.cluster.config(1)]);
    // The first commits wait for the start, and each takes several segments.
    for id in 1..=5 {
        let numbers = (id - 1) * PATHS..id * PATHS;
        let paths = numbers.map(|number| Record::Path(node.cluster.path(number)));
        node.commit(u64::from(id), paths.collect());
        node.run(1_000);
    }
    let expected: Vec<_> = (0..=5).map(|id| (id, true)).collect();
    assert_eq!(node.outcomes(), expected);
    for (id, _, mut log) in node.receipts {
        let directory = node.cluster.load(&mut log);
        for number in 0..id as u32 * PATHS {
            let dots = directory.live_dots(node.cluster.cache(), path_hash(number));
            assert_eq!(dots.len(), 1, "path {number} at receipt {id}");
        }
    }
}

#[test]
fn a_commit_has_no_receipt_while_the_log_fails() {
    let mut node = LoneReplica::new();
    node.run(5_000);
    node.is_failing.set(true);
    node.commit(1, vec![node.cluster.config(1)]);
    node.commit(2, Vec::new());
    node.run(60_000);
    assert_eq!(node.outcomes(), []);
    node.is_failing.set(false);
    node.run(5_000);
    assert_eq!(node.outcomes(), [(1, true), (2, true)]);
}

#[test]
fn a_commit_with_a_rejected_record_is_refused_once() {
    let mut node = LoneReplica::new();
    let body = vec![0; RECORD_LEN_MAX + 1].into();
    node.commit(
        1,
        vec![node.cluster.config(1), Record::Unknown { kind: 200, body }],
    );
    node.commit(2, vec![Record::Path(node.cluster.path(7))]);
    node.run(5_000);
    assert_eq!(node.outcomes(), [(1, false), (2, true)]);
}

/// A replica without peers.
struct LoneReplica {
    cluster: ClusterFixture,
    replica: Replica<FailingLog>,
    now: UnixMillis,
    is_failing: Rc<Cell<bool>>,
    /// Each with the log that a crash at that moment would leave.
    receipts: Vec<(u64, bool, MemoryLog)>,
}

impl LoneReplica {
    fn new() -> LoneReplica {
        let cluster = ClusterFixture::new();
        let is_failing = Rc::new(Cell::new(false));
        let replica = Replica::new(ReplicaSetup {
            identity: ClusterFixture::identity(1),
            genesis: cluster.genesis.clone(),
            certificate: cluster.certificate(1, Scopes::all()),
            unseal: Arc::new(KeylessUnsealer),
            log: FailingLog {
                stored: MemoryLog::default(),
                is_failing: Rc::clone(&is_failing),
            },
            log_len_max: u64::MAX,
            seed: 1,
        });
        LoneReplica {
            cluster,
            replica: replica.unwrap(),
            now: UnixMillis(1_800_000_000_000),
            is_failing,
            receipts: Vec::new(),
        }
    }

    fn commit(&mut self, id: u64, records: Vec<Record>) {
        self.handle(ReplicaEvent::Commit { id, records });
    }

    fn run(&mut self, millis: u64) {
        for _ in 0..millis / 10 {
            self.now.0 += 10;
            self.handle(ReplicaEvent::Tick);
        }
    }

    fn handle(&mut self, event: ReplicaEvent) {
        for action in self.replica.handle(self.now, event) {
            if let ReplicaAction::Receipt { id, is_logged } = action {
                self.receipts
                    .push((id, is_logged, self.replica.log().stored.clone()));
            }
        }
    }

    fn outcomes(&self) -> Vec<(u64, bool)> {
        self.receipts
            .iter()
            .map(|(id, is_logged, _)| (*id, *is_logged))
            .collect()
    }
}

struct FailingLog {
    stored: MemoryLog,
    is_failing: Rc<Cell<bool>>,
}

impl LogStore for FailingLog {
    fn append(&mut self, node: NodeId, seq: u64, bytes: Bytes) -> Result<(), LogError> {
        if self.is_failing.get() {
            let source = io::ErrorKind::StorageFull.into();
            return Err(LogError { node, seq, source });
        }
        self.stored.append(node, seq, bytes)
    }

    fn read(&self, node: NodeId, seq: u64) -> Result<Option<Bytes>, LogError> {
        self.stored.read(node, seq)
    }

    fn repair(&mut self, node: NodeId, seq: u64, bytes: Bytes) -> Result<(), LogError> {
        self.stored.repair(node, seq, bytes)
    }

    fn forget_before(&mut self, node: NodeId, seq: u64) -> Result<(), LogError> {
        self.stored.forget_before(node, seq)
    }

    fn forget_after(&mut self, node: NodeId, seq: u64) -> Result<(), LogError> {
        self.stored.forget_after(node, seq)
    }

    fn nodes(&self) -> Vec<NodeId> {
        self.stored.nodes()
    }

    fn range(&self, node: NodeId) -> Option<(u64, u64)> {
        self.stored.range(node)
    }

    fn first_seq_from(&self, node: NodeId, seq: u64) -> Option<u64> {
        self.stored.first_seq_from(node, seq)
    }

    fn len_bytes(&self, node: NodeId) -> u64 {
        self.stored.len_bytes(node)
    }
}

const PATHS: u32 = 40;
