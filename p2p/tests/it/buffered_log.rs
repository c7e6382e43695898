//! Tests that segments which the disk refuses stay readable from memory, and are later written in order.

use std::io::ErrorKind;

use attic_p2p::buffered_log::MemoryFallbackLog;
use attic_p2p::ids::NodeId;
use attic_p2p::log::{LogError, LogStore, MemoryLog};
use bytes::Bytes;

/// Has room for a number of segments.
#[derive(Default)]
struct LimitedLog {
    log: MemoryLog,
    capacity: usize,
}

impl LogStore for LimitedLog {
    fn append(&mut self, node: NodeId, seq: u64, bytes: Bytes) -> Result<(), LogError> {
        if self.capacity == 0 {
            let source = ErrorKind::StorageFull.into();
            return Err(LogError { node, seq, source });
        }
        self.capacity -= 1;
        self.log.append(node, seq, bytes)
    }

    fn read(&self, node: NodeId, seq: u64) -> Result<Option<Bytes>, LogError> {
        self.log.read(node, seq)
    }

    fn repair(&mut self, node: NodeId, seq: u64, bytes: Bytes) -> Result<(), LogError> {
        self.log.repair(node, seq, bytes)
    }

    fn forget_before(&mut self, node: NodeId, seq: u64) -> Result<(), LogError> {
        self.log.forget_before(node, seq)
    }

    fn forget_after(&mut self, node: NodeId, seq: u64) -> Result<(), LogError> {
        self.log.forget_after(node, seq)
    }

    fn nodes(&self) -> Vec<NodeId> {
        self.log.nodes()
    }

    fn range(&self, node: NodeId) -> Option<(u64, u64)> {
        self.log.range(node)
    }

    fn first_seq_from(&self, node: NodeId, seq: u64) -> Option<u64> {
        self.log.first_seq_from(node, seq)
    }

    fn len_bytes(&self, node: NodeId) -> u64 {
        self.log.len_bytes(node)
    }
}

const OWN: NodeId = NodeId::from_bytes([1; 32]);
const ALICE: NodeId = NodeId::from_bytes([2; 32]);
const BOB: NodeId = NodeId::from_bytes([3; 32]);

fn with_capacity(capacity: usize) -> MemoryFallbackLog<LimitedLog> {
    let log = MemoryLog::default();
    MemoryFallbackLog::new(LimitedLog { log, capacity }, OWN)
}

#[test]
fn refused_segments_are_readable_and_written_in_the_order_of_their_arrival() {
    let mut log = with_capacity(1);
    for (node, seq) in [(ALICE, 1), (BOB, 1), (ALICE, 2)] {
        log.append(node, seq, vec![seq as u8].into()).unwrap();
    }
    assert_eq!(log.range(ALICE), Some((1, 2)));
    assert_eq!(log.read(ALICE, 2).unwrap().unwrap(), [2][..]);

    log.disk.capacity = 1;
    assert!(log.sync().is_err());
    assert_eq!((log.disk.last_seq(BOB), log.disk.last_seq(ALICE)), (1, 1));
    log.disk.capacity = 1;
    log.sync().unwrap();
    assert_eq!(log.disk.last_seq(ALICE), 2);
}

#[test]
fn an_own_segment_is_never_only_in_memory() {
    let mut log = with_capacity(0);
    assert!(log.append(OWN, 1, Bytes::new()).is_err());
    assert_eq!(log.range(OWN), None);
}

#[test]
fn an_unwritten_checkpoint_does_not_replace_written_segments() {
    let mut log = with_capacity(1);
    log.append(ALICE, 1, Bytes::new()).unwrap();
    log.append(ALICE, 2, Bytes::new()).unwrap();
    log.forget_before(ALICE, 2).unwrap();
    assert_eq!(log.disk.range(ALICE), Some((1, 1)));
}

#[test]
fn memory_takes_at_most_256_mib() {
    let mut log = with_capacity(0);
    let segment = Bytes::from(vec![0; 1 << 20]);
    for seq in 1..=256 {
        log.append(ALICE, seq, segment.clone()).unwrap();
    }
    assert!(log.append(ALICE, 257, segment).is_err());
}
