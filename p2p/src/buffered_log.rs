//! Log storage that buffers other nodes' segments in memory while the disk refuses writes. The disk has space reserved
//! for this node's own log.
//!
//! Removals, revocations and private paths thus take effect even on a full disk. Nothing may rely on a buffered
//! segment: [`LogStore::sync`] fails until it is written, and after a restart it is fetched again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::ErrorKind;
use std::task::Poll;

use bytes::Bytes;

use crate::directory::log_dependencies;
use crate::ids::NodeId;
use crate::log::{LogError, LogStore, MemoryLog};
use crate::segment::Segment;

/// Wraps the on-disk logs, and buffers the later segments that the disk has refused.
///
/// **Memory**: up to 256 MiB. Beyond that, `append` fails as the disk does.
#[derive(Clone, Debug)]
pub struct MemoryFallbackLog<L> {
    /// The underlying storage. Only its segments survive a restart.
    pub disk: L,
    own_node: NodeId,
    unwritten: MemoryLog,
    /// The unwritten segments in arrival order. A segment may depend on earlier ones of any log.
    order: VecDeque<(NodeId, u64)>,
}

impl<L: LogStore> MemoryFallbackLog<L> {
    /// Wraps `disk`. The segments of `own_node` are never buffered: they go straight to the disk.
    pub fn new(disk: L, own_node: NodeId) -> MemoryFallbackLog<L> {
        MemoryFallbackLog {
            disk,
            own_node,
            unwritten: MemoryLog::default(),
            order: VecDeque::new(),
        }
    }

    /// Whether any segment is only in memory.
    pub fn has_unwritten(&self) -> bool {
        !self.order.is_empty()
    }

    /// Appends the unwritten segments to the disk, without syncing it.
    ///
    /// **Errors**: a write failed. The remaining segments stay in memory.
    pub fn write_back(&mut self) -> Result<(), LogError> {
        self.write_first(self.order.len(), L::append)
    }

    fn write_first(&mut self, count: usize, append: AppendFn<L>) -> Result<(), LogError> {
        for _ in 0..count {
            let (node, seq) = self.order[0];
            if let Some(bytes) = self.unwritten.read(node, seq)? {
                append(&mut self.disk, node, seq, bytes)?;
                self.unwritten.forget_before(node, seq + 1)?;
            }
            self.order.pop_front();
        }
        Ok(())
    }

    /// Writes the buffered segments that this node's own `segment` depends on, with all that arrived before them. A
    /// removal depends on few, so it can be written even if the whole buffer does not fit. A checkpoint needs all.
    fn write_dependencies(&mut self, segment: &Segment) -> Result<(), LogError> {
        if segment.head().kind.begins_checkpoint() {
            return self.write_back();
        }
        // For each log, this is the last segment that must be on the disk, whether only received or folded.
        let mut needs = BTreeMap::new();
        for (node, dependency) in log_dependencies(segment) {
            needs.insert(node, dependency.received.max(dependency.folded));
        }
        needs.retain(|node, needed| self.disk.last_seq(*node) < *needed);
        let mut count = 0;
        let mut len = 0;
        let mut len_so_far = 0;
        for (index, (node, seq)) in self.order.iter().enumerate() {
            if needs.is_empty() {
                break;
            }
            if let Some(bytes) = self.unwritten.read(*node, *seq)? {
                len_so_far += bytes.len();
            }
            if needs.get(node).is_some_and(|needed| seq >= needed) {
                needs.remove(node);
                count = index + 1;
                len = len_so_far;
            }
        }
        if len <= FROM_RESERVE_MAX {
            self.write_first(count, L::append_from_reserve)
        } else {
            self.write_first(count, L::append)
        }
    }

    fn is_unwritten(&self, node: NodeId, seq: u64) -> bool {
        self.unwritten.first_seq_from(node, seq) == Some(seq)
    }
}

type AppendFn<L> = fn(&mut L, NodeId, u64, Bytes) -> Result<(), LogError>;

impl<L: LogStore> LogStore for MemoryFallbackLog<L> {
    fn append(&mut self, node: NodeId, seq: u64, bytes: Bytes) -> Result<(), LogError> {
        if node == self.own_node {
            return self.disk.append(node, seq, bytes);
        }
        let written = self
            .write_back()
            .and_then(|()| self.disk.append(node, seq, bytes.clone()));
        let Err(error) = written else {
            return Ok(());
        };
        let is_invalid =
            error.source.kind() == ErrorKind::InvalidInput || seq <= self.last_seq(node);
        if is_invalid || self.unwritten.total_bytes() + bytes.len() > UNWRITTEN_MAX {
            return Err(error);
        }
        self.unwritten.append(node, seq, bytes)?;
        self.order.push_back((node, seq));
        Ok(())
    }

    /// Writes a new segment of this node's own log to the disk, after the buffered segments that it relies on.
    fn stage(&mut self, segment: &Segment, relies_on_others: bool) -> Poll<Result<(), LogError>> {
        if relies_on_others && self.has_unwritten() {
            self.write_dependencies(segment)?;
        }
        self.disk.stage(segment, relies_on_others)
    }

    fn sync(&mut self) -> Result<(), LogError> {
        self.write_back()?;
        self.disk.sync()
    }

    fn read(&self, node: NodeId, seq: u64) -> Result<Option<Bytes>, LogError> {
        if self.is_unwritten(node, seq) {
            self.unwritten.read(node, seq)
        } else {
            self.disk.read(node, seq)
        }
    }

    fn segment(&self, node: NodeId, seq: u64) -> Result<Option<Segment>, LogError> {
        if self.is_unwritten(node, seq) {
            self.unwritten.segment(node, seq)
        } else {
            self.disk.segment(node, seq)
        }
    }

    fn repair(&mut self, node: NodeId, seq: u64, bytes: Bytes) -> Result<(), LogError> {
        if !self.is_unwritten(node, seq) {
            return self.disk.repair(node, seq, bytes);
        }
        self.unwritten.repair(node, seq, bytes)
    }

    /// Does nothing while segments are buffered: the replacing checkpoint may be one of them, or depend on one.
    fn forget_before(&mut self, node: NodeId, seq: u64) -> Result<(), LogError> {
        if self.has_unwritten() {
            return Ok(());
        }
        self.disk.forget_before(node, seq)
    }

    fn forget_after(&mut self, node: NodeId, seq: u64) -> Result<(), LogError> {
        self.unwritten.forget_after(node, seq)?;
        self.order
            .retain(|(author, number)| *author != node || *number <= seq);
        self.disk.forget_after(node, seq)
    }

    /// Does nothing while segments are buffered, as with `forget_before`. The log then stays until the next start.
    fn forget(&mut self, node: NodeId) -> Result<(), LogError> {
        if self.has_unwritten() {
            return Ok(());
        }
        self.disk.forget(node)
    }

    fn nodes(&self) -> Vec<NodeId> {
        let mut nodes: BTreeSet<NodeId> = self.disk.nodes().into_iter().collect();
        nodes.extend(self.unwritten.nodes());
        nodes.into_iter().collect()
    }

    fn range(&self, node: NodeId) -> Option<(u64, u64)> {
        match (self.disk.range(node), self.unwritten.range(node)) {
            (Some((first, _)), Some((_, last))) => Some((first, last)),
            (written, unwritten) => written.or(unwritten),
        }
    }

    fn first_seq_from(&self, node: NodeId, seq: u64) -> Option<u64> {
        let written = self.disk.first_seq_from(node, seq);
        written.or_else(|| self.unwritten.first_seq_from(node, seq))
    }

    fn len_bytes(&self, node: NodeId) -> u64 {
        self.disk.len_bytes(node) + self.unwritten.len_bytes(node)
    }
}

/// The buffer's limit in bytes, enough for the records of about 400,000 paths.
const UNWRITTEN_MAX: usize = 256 << 20;
/// The most bytes of dependencies that may use the disk's reserve. More would leave none for the removal itself.
const FROM_RESERVE_MAX: usize = 256 << 10;
