//! The storage interface for the logs of all members.
//!
//! The logs are the source of truth. The [`Directory`](crate::directory::Directory) is rebuilt from them on every
//! start, and reads record bodies from them instead of keeping those in memory.

use std::collections::BTreeMap;
use std::io;
use std::task::Poll;

use bytes::Bytes;
use thiserror::Error;

use crate::ids::NodeId;
use crate::segment::Segment;

/// Stores the segments of all nodes.
///
/// **Order**: segments of one node are appended in rising order of their number. There may be one
/// gap, in front of a checkpoint whose earlier segments were never there.
///
/// **Atomicity**: after a crash, a segment is either complete or absent, and is present only if all earlier appends
/// *for the same node* are. A segment that was [staged](LogStore::stage) must be durable when `append` returns, or this
/// node could sign a second segment with that number, and be excluded for it. All other changes may be lost until
/// [`LogStore::sync`], and lost segments are fetched again.
pub trait LogStore {
    /// Appends segment `seq` of `node`, which must exceed all its stored numbers. After an error, nothing was stored.
    fn append(&mut self, node: NodeId, seq: u64, bytes: Bytes) -> Result<(), LogError>;

    /// Like `append`, but may use the disk space that is reserved for this node's own log.
    fn append_from_reserve(
        &mut self,
        node: NodeId,
        seq: u64,
        bytes: Bytes,
    ) -> Result<(), LogError> {
        self.append(node, seq, bytes)
    }

    /// Prepares the `append` of a segment that this node has just signed. If it `relies_on_others`, that is, on records
    /// of other logs, all logs become durable first.
    ///
    /// Storage that must not block writes the segment in the background, hidden from all other
    /// methods. It returns `Pending` until the segment is durable, and the caller polls again.
    fn stage(&mut self, _segment: &Segment, relies_on_others: bool) -> Poll<Result<(), LogError>> {
        Poll::Ready(if relies_on_others {
            self.sync()
        } else {
            Ok(())
        })
    }

    /// Makes the segments of all nodes durable. Storage that loses nothing has nothing to do.
    fn sync(&mut self) -> Result<(), LogError> {
        Ok(())
    }

    /// The `seq`-th segment of `node`, if it is kept. An error means that it may exist but cannot be read.
    fn read(&self, node: NodeId, seq: u64) -> Result<Option<Bytes>, LogError>;

    /// Replaces the missing or unreadable segment `seq` of `node`, below other stored segments.
    ///
    /// **Errors**: either nothing has changed, or the later segments are lost as well.
    fn repair(&mut self, node: NodeId, seq: u64, bytes: Bytes) -> Result<(), LogError>;

    /// Forgets segments of `node` below `seq`. May do so later, in part or never.
    ///
    /// They must survive a crash until all logs are durable as they are now: the checkpoint that
    /// replaces them is of no use without the logs that it depends on.
    ///
    /// **Errors**: some may be left.
    fn forget_before(&mut self, node: NodeId, seq: u64) -> Result<(), LogError>;

    /// Forgets segments of `node` above `seq`, before it returns. After an error, some may be left.
    fn forget_after(&mut self, node: NodeId, seq: u64) -> Result<(), LogError>;

    /// Forgets the entire log of `node`, which never gets another segment. As with [`Self::forget_before`],
    /// it must survive a crash until all other logs are durable as they are now.
    fn forget(&mut self, node: NodeId) -> Result<(), LogError> {
        self.forget_after(node, 0)
    }

    /// All nodes of which segments are kept, ascending.
    fn nodes(&self) -> Vec<NodeId>;

    /// The first and last segment numbers of `node` that are stored or known to have been stored.
    fn range(&self, node: NodeId) -> Option<(u64, u64)>;

    /// The lowest segment number from `seq` on that is stored or known to have been stored.
    fn first_seq_from(&self, node: NodeId, seq: u64) -> Option<u64>;

    /// Approximate size of the stored segments of `node`, in bytes.
    fn len_bytes(&self, node: NodeId) -> u64;

    /// The end of [`Self::range`], or 0.
    fn last_seq(&self, node: NodeId) -> u64 {
        self.range(node).map_or(0, |(_, last)| last)
    }

    /// Reads and decodes a segment. `None` if it is missing or damaged.
    fn segment(&self, node: NodeId, seq: u64) -> Result<Option<Segment>, LogError> {
        let bytes = self.read(node, seq)?;
        Ok(bytes.and_then(|bytes| Segment::decode(bytes).ok()))
    }
}

#[derive(Debug, Error)]
#[error("log of {node}, segment {seq}")]
pub struct LogError {
    pub node: NodeId,
    pub seq: u64,
    pub source: io::Error,
}

impl LogError {
    pub(crate) fn damaged(node: NodeId, seq: u64) -> Self {
        let source = io::ErrorKind::InvalidData.into();
        Self { node, seq, source }
    }
}

#[derive(Clone, Debug, Default)]
pub struct MemoryLog {
    segments: BTreeMap<(NodeId, u64), Bytes>,
    lens: BTreeMap<NodeId, u64>,
}

impl MemoryLog {
    pub(crate) fn total_bytes(&self) -> usize {
        self.lens.values().sum::<u64>() as usize
    }

    fn remove(&mut self, node: NodeId, seq: u64) {
        if let Some(bytes) = self.segments.remove(&(node, seq)) {
            *self.lens.entry(node).or_default() -= bytes.len() as u64;
        }
    }
}

impl LogStore for MemoryLog {
    fn append(&mut self, node: NodeId, seq: u64, bytes: Bytes) -> Result<(), LogError> {
        if self.range(node).is_some_and(|(_, last)| last >= seq) {
            let source = io::Error::from(io::ErrorKind::AlreadyExists);
            return Err(LogError { node, seq, source });
        }
        self.repair(node, seq, bytes)
    }

    fn read(&self, node: NodeId, seq: u64) -> Result<Option<Bytes>, LogError> {
        Ok(self.segments.get(&(node, seq)).cloned())
    }

    fn repair(&mut self, node: NodeId, seq: u64, bytes: Bytes) -> Result<(), LogError> {
        self.remove(node, seq);
        *self.lens.entry(node).or_default() += bytes.len() as u64;
        self.segments.insert((node, seq), bytes);
        Ok(())
    }

    fn forget_before(&mut self, node: NodeId, seq: u64) -> Result<(), LogError> {
        while let Some((first, _)) = self.range(node)
            && first < seq
        {
            self.remove(node, first);
        }
        Ok(())
    }

    fn forget_after(&mut self, node: NodeId, seq: u64) -> Result<(), LogError> {
        while self.last_seq(node) > seq {
            self.remove(node, self.last_seq(node));
        }
        Ok(())
    }

    fn nodes(&self) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> = self.segments.keys().map(|(node, _)| *node).collect();
        nodes.dedup();
        nodes
    }

    fn range(&self, node: NodeId) -> Option<(u64, u64)> {
        let mut of_node = self.segments.range((node, 0)..=(node, u64::MAX));
        let first = of_node.next()?.0.1;
        let last = of_node.next_back().map_or(first, |(key, _)| key.1);
        Some((first, last))
    }

    fn len_bytes(&self, node: NodeId) -> u64 {
        self.lens.get(&node).copied().unwrap_or(0)
    }

    fn first_seq_from(&self, node: NodeId, seq: u64) -> Option<u64> {
        let mut rest = self.segments.range((node, seq)..=(node, u64::MAX));
        rest.next().map(|((_, seq), _)| *seq)
    }
}
