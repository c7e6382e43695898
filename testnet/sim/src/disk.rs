//! A simulated disk: logs, unflushed writes and snapshots.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;

use attic_p2p::ids::NodeId;
use attic_p2p::log::{LogError, LogStore, MemoryLog};
use bytes::Bytes;

use crate::seed::TestRng;

/// The logs on a disk that can be full and can lose unflushed writes.
///
/// The node's own segments are flushed on append, others periodically. A power loss keeps an
/// arbitrary prefix of each log's unflushed segments.
#[derive(Clone, Debug)]
pub(crate) struct SimulatedDisk {
    own: NodeId,
    pub(crate) log: MemoryLog,
    /// Sequence numbers of unflushed segments, by author, ascending.
    unflushed: RefCell<BTreeMap<NodeId, Vec<u64>>>,
    pub(crate) full: Cell<bool>,
    /// Whether only the space for the node's own log is left.
    pub(crate) is_at_reserve: bool,
}

impl SimulatedDisk {
    pub(crate) fn new(own: NodeId, log: MemoryLog) -> SimulatedDisk {
        SimulatedDisk {
            own,
            log,
            unflushed: RefCell::default(),
            full: Cell::new(false),
            is_at_reserve: false,
        }
    }

    fn check_space(&self, node: NodeId, seq: u64) -> Result<(), LogError> {
        if self.full.get() {
            Err(disk_full_error(node, seq))
        } else {
            Ok(())
        }
    }

    pub(crate) fn flush(&self) {
        self.unflushed.borrow_mut().clear();
    }

    /// Drops a random suffix of each log's unflushed segments.
    pub(crate) fn lose_power(&mut self, random: &mut TestRng) {
        for (node, seqs) in self.unflushed.take() {
            let kept = random.below(seqs.len() as u64 + 1) as usize;
            if let Some(first_lost) = seqs.get(kept) {
                let forgotten = self.log.forget_after(node, first_lost - 1);
                forgotten.expect("memory does not fail");
            }
        }
    }
}

fn disk_full_error(node: NodeId, seq: u64) -> LogError {
    let source = io::ErrorKind::StorageFull.into();
    LogError { node, seq, source }
}

impl LogStore for SimulatedDisk {
    fn append(&mut self, node: NodeId, seq: u64, bytes: Bytes) -> Result<(), LogError> {
        if self.is_at_reserve && node != self.own {
            return Err(disk_full_error(node, seq));
        }
        self.append_from_reserve(node, seq, bytes)
    }

    fn append_from_reserve(
        &mut self,
        node: NodeId,
        seq: u64,
        bytes: Bytes,
    ) -> Result<(), LogError> {
        self.check_space(node, seq)?;
        self.log.append(node, seq, bytes)?;
        if node != self.own {
            self.unflushed.get_mut().entry(node).or_default().push(seq);
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), LogError> {
        self.flush();
        Ok(())
    }

    fn read(&self, node: NodeId, seq: u64) -> Result<Option<Bytes>, LogError> {
        self.log.read(node, seq)
    }

    fn repair(&mut self, node: NodeId, seq: u64, bytes: Bytes) -> Result<(), LogError> {
        self.check_space(node, seq)?;
        self.log.repair(node, seq, bytes)
    }

    fn forget_before(&mut self, node: NodeId, seq: u64) -> Result<(), LogError> {
        self.flush();
        self.log.forget_before(node, seq)
    }

    fn forget_after(&mut self, node: NodeId, seq: u64) -> Result<(), LogError> {
        if let Some(unflushed) = self.unflushed.get_mut().get_mut(&node) {
            unflushed.retain(|other| *other <= seq);
        }
        self.log.forget_after(node, seq)
    }

    fn nodes(&self) -> Vec<NodeId> {
        self.log.nodes()
    }

    fn range(&self, node: NodeId) -> Option<(u64, u64)> {
        self.log.range(node)
    }

    fn len_bytes(&self, node: NodeId) -> u64 {
        self.log.len_bytes(node)
    }

    fn first_seq_from(&self, node: NodeId, seq: u64) -> Option<u64> {
        self.log.first_seq_from(node, seq)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn power_loss_truncates_only_peer_logs() {
        let own = NodeId::from_bytes([1; 32]);
        let other = NodeId::from_bytes([2; 32]);
        for seed in 0..50 {
            let mut disk = SimulatedDisk::new(own, MemoryLog::default());
            for seq in 1..=10 {
                disk.append(own, seq, Bytes::new()).unwrap();
                disk.append(other, seq, Bytes::new()).unwrap();
                if seq == 4 {
                    disk.flush();
                }
            }
            disk.lose_power(&mut TestRng::new(seed));
            assert_eq!(disk.range(own), Some((1, 10)));
            let (first, last) = disk.range(other).unwrap();
            assert!(first == 1 && (4..=10).contains(&last));
        }
    }

    #[test]
    fn full_disk_refuses_appends() {
        let own = NodeId::from_bytes([1; 32]);
        let mut disk = SimulatedDisk::new(own, MemoryLog::default());
        disk.full.set(true);
        assert!(disk.append(own, 1, Bytes::new()).is_err());
        assert_eq!(disk.range(own), None);
    }
}
