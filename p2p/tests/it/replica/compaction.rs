//! Tests log compaction on a slow disk, where a checkpoint is read from the log part by part.

use std::sync::Arc;
use std::task::Poll;

use attic_p2p::directory::KeylessUnsealer;
use attic_p2p::ids::NodeId;
use attic_p2p::log::{LogError, LogStore, MemoryLog};
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::record::Record;
use attic_p2p::replica::{Replica, ReplicaAction, ReplicaEvent, ReplicaSetup};
use attic_p2p::segment::{Segment, SegmentKind};
use attic_p2p::time::UnixMillis;
use bytes::Bytes;

use crate::cluster::{ClusterFixture, node};

#[test]
fn checkpoints_of_many_parts_keep_every_path() {
    let mut author = CheckpointingReplica::new();
    // The second checkpoint takes half of its paths from the first.
    for paths in [PATHS, PATHS / 2] {
        let first_part = author.push_until_amid_checkpoint(paths);
        author.resume();
        assert_eq!(
            author.replica.directory().first_needed_seq(node(1)),
            first_part
        );
        author.assert_log_has_all_paths();
    }
}

#[test]
fn damage_amid_a_checkpoint_ends_it_and_loses_no_path() {
    let mut author = CheckpointingReplica::new();
    let damaged = author.push_until_amid_checkpoint(PATHS) - 1;
    let log = author.replica.log_mut();
    let intact = log.read(node(1), damaged).unwrap().unwrap();
    log.repair(node(1), damaged, intact.slice(1..)).unwrap();
    let actions = author.resume();
    assert!(
        actions.iter().any(
            |action| matches!(action, ReplicaAction::LogFailed(error) if error.seq == damaged)
        )
    );
    assert_eq!(author.replica.directory().first_needed_seq(node(1)), 1);

    author
        .replica
        .log_mut()
        .repair(node(1), damaged, intact)
        .unwrap();
    author.assert_log_has_all_paths();
    author.push_until_amid_checkpoint(PATHS / 2);
    author.resume();
    assert!(author.replica.directory().first_needed_seq(node(1)) > damaged);
    author.assert_log_has_all_paths();
}

#[test]
fn a_log_is_compacted_however_often_its_author_restarts() {
    let mut author = CheckpointingReplica::new();
    let mut longest = 0;
    for _ in 0..300 {
        let record = Record::Path(author.cluster.path(1));
        author.handle(ReplicaEvent::Local(vec![record; 5]));
        author.handle(ReplicaEvent::Tick);
        longest = longest.max(author.replica.log().len_bytes(node(1)));
        author.replica = start(&author.cluster, author.replica.log().inner.clone());
    }
    assert!(longest < 40 << 10, "{longest} bytes");
}

fn start(cluster: &ClusterFixture, log: MemoryLog) -> Replica<StallingLog> {
    let mut replica = Replica::new(ReplicaSetup {
        identity: ClusterFixture::identity(1),
        genesis: cluster.genesis.clone(),
        certificate: cluster.certificate(1, Scopes::all()),
        unseal: Arc::new(KeylessUnsealer),
        log: StallingLog {
            inner: log,
            ..StallingLog::default()
        },
        log_len_max: u64::MAX,
        seed: 1,
    })
    .unwrap();
    replica.start_first_log();
    replica
}

struct CheckpointingReplica {
    cluster: ClusterFixture,
    replica: Replica<StallingLog>,
    now: UnixMillis,
}

impl CheckpointingReplica {
    fn new() -> CheckpointingReplica {
        let cluster = ClusterFixture::new();
        let mut replica = start(&cluster, MemoryLog::default());
        let now = UnixMillis(1_800_000_000_000);
        replica.handle(now, ReplicaEvent::Local(vec![cluster.config(1)]));
        CheckpointingReplica {
            cluster,
            replica,
            now,
        }
    }

    /// Pushes the same paths again and again. Returns the number of the checkpoint's first segment.
    fn push_until_amid_checkpoint(&mut self, paths: u32) -> u64 {
        let records: Vec<_> = (0..paths)
            .map(|number| Record::Path(self.cluster.path(number)))
            .collect();
        self.replica.log_mut().stalls = true;
        // Each batch fits one segment. Records that stayed in the queue could cause another checkpoint.
        for batch in records.chunks(25).cycle().take(1000) {
            self.handle(ReplicaEvent::Local(batch.to_vec()));
            self.handle(ReplicaEvent::Tick);
            if self.replica.log().is_stalled {
                return self.replica.directory().seq(node(1));
            }
        }
        panic!("no checkpoint");
    }

    fn resume(&mut self) -> Vec<ReplicaAction> {
        self.replica.log_mut().stalls = false;
        self.handle(ReplicaEvent::Tick)
    }

    fn handle(&mut self, event: ReplicaEvent) -> Vec<ReplicaAction> {
        self.now.0 += 1000;
        self.replica.handle(self.now, event)
    }

    fn assert_log_has_all_paths(&self) {
        let directory = self.cluster.load(&mut self.replica.log().inner.clone());
        let paths = directory.paths(self.cluster.cache(), None, 1000);
        assert_eq!(paths.len(), PATHS as usize);
    }
}

/// A disk that can stall at the second part of a checkpoint.
#[derive(Default)]
struct StallingLog {
    inner: MemoryLog,
    stalls: bool,
    is_stalled: bool,
}

impl LogStore for StallingLog {
    fn stage(&mut self, segment: &Segment, _: bool) -> Poll<Result<(), LogError>> {
        self.is_stalled =
            self.stalls && matches!(segment.head().kind, SegmentKind::Checkpoint { part: 1, .. });
        if self.is_stalled {
            Poll::Pending
        } else {
            Poll::Ready(Ok(()))
        }
    }

    fn append(&mut self, node: NodeId, seq: u64, bytes: Bytes) -> Result<(), LogError> {
        self.inner.append(node, seq, bytes)
    }

    fn read(&self, node: NodeId, seq: u64) -> Result<Option<Bytes>, LogError> {
        self.inner.read(node, seq)
    }

    fn repair(&mut self, node: NodeId, seq: u64, bytes: Bytes) -> Result<(), LogError> {
        self.inner.repair(node, seq, bytes)
    }

    fn forget_before(&mut self, node: NodeId, seq: u64) -> Result<(), LogError> {
        self.inner.forget_before(node, seq)
    }

    fn forget_after(&mut self, node: NodeId, seq: u64) -> Result<(), LogError> {
        self.inner.forget_after(node, seq)
    }

    fn nodes(&self) -> Vec<NodeId> {
        self.inner.nodes()
    }

    fn range(&self, node: NodeId) -> Option<(u64, u64)> {
        self.inner.range(node)
    }

    fn first_seq_from(&self, node: NodeId, seq: u64) -> Option<u64> {
        self.inner.first_seq_from(node, seq)
    }

    fn len_bytes(&self, node: NodeId) -> u64 {
        self.inner.len_bytes(node)
    }
}

const PATHS: u32 = 300;
