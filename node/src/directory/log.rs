//! Stores the log of each member on disk.
//!
//! Each log is one file, `log/<peer id>.log`, whose format is described in [`file`](mod@file). This node's segments are
//! *staged*: written and synced before they count as appended and are published. Other nodes' segments can be fetched
//! again, and are synced only when this node relies on them.
//!
//! Every CI job joins as a member with a log, so only two files stay open: this node's, and the last other that grew.
//!
//! Queries need the same lock as writes, so a write only marks its log as unsynced. [`LogFiles::sync_due`] and
//! [`LogFiles::sync_all`] do the syncing later, and release the lock while they wait for the disk.

use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::task::Poll;
use std::time::{Duration, Instant};

use attic_p2p::ids::NodeId;
use attic_p2p::log::{LogError, LogStore};
use attic_p2p::segment::{Segment, SegmentKind};
use bytes::Bytes;

use crate::directory::log::file::{COPY_EXTENSION, LogFile};
use crate::directory::log::reserve::DiskReserve;
use crate::sys::expiring_map::{ExpiringMap, MapLimits};

mod file;
pub(crate) mod reserve;
mod sync;

/// The on-disk implementation of [`LogStore`]. The replica owns it, and `DirectoryView` reads and syncs it.
///
/// Its methods read and write files, but only `open` and `sync` wait for an fsync.
pub(crate) struct LogFiles {
    dir: PathBuf,
    own: NodeId,
    /// The free disk space that only this node's own records and removals may use.
    pub(crate) reserve: DiskReserve,
    logs: BTreeMap<NodeId, LogFile>,
    /// The other node whose file stays open until the next sync. Folding a segment reads its log back, and must not
    /// fail halfway because no file descriptor is free.
    open: Option<NodeId>,
    /// Counts the changes of all logs, and so gives each change a number.
    change_count: u64,
    /// The logs that may have unsynced changes, each with the number of its last change, or 0 for an earlier process's.
    unsynced: BTreeMap<NodeId, u64>,
    /// The logs that were compacted or repaired into a new file, each with the number of that change. The log's `path`
    /// is that of the copy until a sync renames it over the original.
    rewritten: BTreeMap<NodeId, u64>,
    /// The files of the logs that `forget` has dropped entirely. They are deleted after the next sync.
    files_to_delete: Vec<PathBuf>,
    /// Whether a change should be synced although nobody waits for it.
    is_sync_requested: bool,
    staged: Option<StagedOwnSegment>,
    /// Caches decoded segments. Each step of a download reads the path's record, which would hash its segment again.
    decoded: RefCell<ExpiringMap<(NodeId, u64), Segment>>,
}

/// This node's next segment, which waits for [`LogFiles::sync_due`] to write and sync it.
struct StagedOwnSegment {
    seq: u64,
    bytes: Bytes,
    /// Whether the other logs must be synced first, because the segment depends on them.
    relies_on_others: bool,
    result: Option<Result<(), LogError>>,
}

impl LogFiles {
    /// Opens the logs in `dir` for the node `own`, and truncates partially written entries at their ends.
    ///
    /// **Errors**: the directory or a file cannot be used. A file that is not named after a node is ignored.
    pub(crate) fn open(dir: &Path, own: NodeId) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let mut logs = BTreeMap::new();
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            let node = path
                .file_name()
                .and_then(|name| name.to_str())
                .and_then(|name| name.strip_suffix(".log")?.parse().ok());
            if let Some(node) = node {
                let mut log = LogFile::open(&path, node)?;
                if node != own {
                    log.close();
                }
                logs.insert(node, log);
                // A crash during a rewrite may have left a copy, which is useless now.
                let _ = fs::remove_file(path.with_extension(COPY_EXTENSION));
            }
        }
        // The previous process may have been killed before it had synced one of its own segments.
        if let Some(log) = logs.get(&own) {
            File::open(&log.path)?.sync_data()?;
            File::open(dir)?.sync_all()?;
        }
        let others = logs.keys().filter(|node| **node != own);
        Ok(Self {
            dir: dir.to_owned(),
            own,
            reserve: DiskReserve::default(),
            open: None,
            change_count: 0,
            unsynced: others.map(|node| (*node, 0)).collect(),
            rewritten: BTreeMap::new(),
            files_to_delete: Vec::new(),
            is_sync_requested: false,
            staged: None,
            decoded: RefCell::new(ExpiringMap::new(DECODED_CACHE_BOUNDS)),
            logs,
        })
    }

    pub(crate) fn is_sync_due(&self) -> bool {
        let staged = self.staged.as_ref();
        self.is_sync_requested || staged.is_some_and(|staged| staged.result.is_none())
    }

    pub(crate) fn is_synced(&self) -> bool {
        self.unsynced.is_empty() && self.files_to_delete.is_empty()
    }

    pub(crate) fn total_len_bytes(&self) -> u64 {
        self.logs.values().map(|log| log.len).sum()
    }

    pub(crate) fn count_segments(&self) -> u64 {
        self.logs.values().map(|log| log.entries.len() as u64).sum()
    }

    /// Opens or creates the log of `node`, and closes the other member's log that was open before.
    fn open_log(&mut self, node: NodeId) -> io::Result<&mut LogFile> {
        if node != self.own && self.open != Some(node) {
            self.close_other();
            self.open = Some(node);
        }
        if !self.logs.contains_key(&node) {
            let log = LogFile::open(&self.path(&node), node)?;
            self.mark_changed(node);
            self.logs.insert(node, log);
        }
        let log = self.logs.get_mut(&node).expect("it was just put there");
        log.keep_open()?;
        Ok(log)
    }

    fn close_other(&mut self) {
        if let Some(log) = self.open.take().and_then(|node| self.logs.get_mut(&node)) {
            log.close();
        }
    }

    /// Restores a corrupt or lost segment: in place if its length matches, and otherwise in a copy of the whole file.
    fn repair_segment(&mut self, node: NodeId, seq: u64, segment: &[u8]) -> io::Result<()> {
        let log = self.logs.get_mut(&node).ok_or(io::ErrorKind::NotFound)?;
        if log.overwrite(seq, segment)? {
            self.request_sync(node);
        } else {
            log.rewrite(0, Some((seq, segment)))?;
            self.mark_rewritten(node);
        }
        Ok(())
    }

    /// Returns whether this staged segment is already in this node's file, although it does not count as appended yet.
    fn is_written_ahead(&self, bytes: &Bytes) -> bool {
        self.logs
            .get(&self.own)
            .is_some_and(|log| log.ahead.as_ref() == Some(bytes))
    }

    fn mark_changed(&mut self, node: NodeId) {
        self.change_count += 1;
        self.unsynced.insert(node, self.change_count);
    }

    fn request_sync(&mut self, node: NodeId) {
        self.mark_changed(node);
        self.is_sync_requested = true;
    }

    fn mark_rewritten(&mut self, node: NodeId) {
        self.request_sync(node);
        self.rewritten.insert(node, self.change_count);
    }

    fn path(&self, node: &NodeId) -> PathBuf {
        self.dir.join(format!("{node}.log"))
    }
}

/// Returns a function that adds the log and the segment number to an I/O error.
fn at(node: NodeId, seq: u64) -> impl Fn(io::Error) -> LogError {
    move |source| LogError { node, seq, source }
}

impl LogStore for LogFiles {
    fn append(&mut self, node: NodeId, seq: u64, bytes: Bytes) -> Result<(), LogError> {
        if node != self.own {
            self.reserve.check(bytes.len()).map_err(at(node, seq))?;
        }
        self.append_from_reserve(node, seq, bytes)
    }

    fn append_from_reserve(
        &mut self,
        node: NodeId,
        seq: u64,
        bytes: Bytes,
    ) -> Result<(), LogError> {
        self.decoded.get_mut().remove(&(node, seq));
        let was_staged = self.is_written_ahead(&bytes);
        let reserve = self.reserve.clone();
        reserve
            .run_write(|| self.open_log(node)?.append(seq, &bytes))
            .map_err(at(node, seq))?;
        if node != self.own {
            self.mark_changed(node);
        } else if !was_staged {
            // An own segment that was not staged comes from a peer, which has returned it after the disk lost it.
            self.request_sync(node);
        }
        Ok(())
    }

    /// Leaves the segment for `sync_due` to write, and returns `Pending`. A later call with it returns the result.
    fn stage(&mut self, segment: &Segment, relies_on_others: bool) -> Poll<Result<(), LogError>> {
        let bytes = segment.bytes();
        let staged = self.staged.take().filter(|staged| staged.bytes == *bytes);
        // A repair may have rewritten the file since, without the segment.
        if let Some(result) = staged.and_then(|staged| staged.result)
            && (result.is_err() || self.is_written_ahead(bytes))
        {
            return Poll::Ready(result);
        }
        let seq = segment.head().seq;
        // Only ordinary appends may use the disk reserve. A checkpoint can wait until there is free space.
        if segment.head().kind != SegmentKind::Append {
            self.reserve.check(bytes.len()).map_err(at(self.own, seq))?;
        }
        self.staged = Some(StagedOwnSegment {
            seq,
            bytes: bytes.clone(),
            relies_on_others,
            result: None,
        });
        Poll::Pending
    }

    /// Syncs without releasing any lock, so it suits only logs that have no concurrent readers.
    fn sync(&mut self) -> Result<(), LogError> {
        let logs = RefCell::new(self);
        Self::sync_all(&|| RefMut::map(logs.borrow_mut(), |logs| &mut **logs))
    }

    fn read(&self, node: NodeId, seq: u64) -> Result<Option<Bytes>, LogError> {
        let read = self.logs.get(&node).map_or(Ok(None), |log| log.read(seq));
        read.map_err(at(node, seq))
    }

    fn segment(&self, node: NodeId, seq: u64) -> Result<Option<Segment>, LogError> {
        if self.first_seq_from(node, seq) != Some(seq) {
            return Ok(None);
        }
        let now = Instant::now();
        let mut decoded = self.decoded.borrow_mut();
        if let Some(segment) = decoded.find(&(node, seq), now) {
            return Ok(Some(segment.clone()));
        }
        let segment = self
            .read(node, seq)?
            .and_then(|bytes| Segment::decode(bytes).ok());
        if let Some(segment) = &segment {
            decoded.insert((node, seq), segment.clone(), segment.bytes().len(), now);
        }
        Ok(segment)
    }

    fn repair(&mut self, node: NodeId, seq: u64, bytes: Bytes) -> Result<(), LogError> {
        self.decoded.get_mut().remove(&(node, seq));
        self.repair_segment(node, seq, &bytes)
            .map_err(at(node, seq))
    }

    /// Drops the segments before `seq`, but only if they are at least half of the file, since all the rest is copied.
    fn forget_before(&mut self, node: NodeId, seq: u64) -> Result<(), LogError> {
        let Some(log) = self.logs.get_mut(&node) else {
            return Ok(());
        };
        let kept: u64 = log.entries.range(seq..).map(|(_, e)| e.entry_len()).sum();
        if kept > log.len / 2 || log.entries.range(..seq).next().is_none() {
            return Ok(());
        }
        // A second rewrite would restart the sync, so a peer's checkpoints could keep the sync from ever ending.
        if self.rewritten.contains_key(&node) {
            return Ok(());
        }
        log.rewrite(seq, None).map_err(at(node, seq))?;
        self.mark_rewritten(node);
        Ok(())
    }

    fn forget_after(&mut self, node: NodeId, seq: u64) -> Result<(), LogError> {
        if let Some(log) = self.logs.get_mut(&node) {
            log.truncate_after(seq).map_err(at(node, seq))?;
            self.request_sync(node);
        }
        Ok(())
    }

    fn forget(&mut self, node: NodeId) -> Result<(), LogError> {
        if let Some(log) = self.logs.remove(&node) {
            self.unsynced.remove(&node);
            if self.rewritten.remove(&node).is_some() {
                self.files_to_delete.push(log.path);
            }
            self.files_to_delete.push(self.path(&node));
            self.is_sync_requested = true;
        }
        Ok(())
    }

    fn nodes(&self) -> Vec<NodeId> {
        let with_segments = self.logs.iter().filter(|(_, log)| !log.entries.is_empty());
        with_segments.map(|(node, _)| *node).collect()
    }

    fn range(&self, node: NodeId) -> Option<(u64, u64)> {
        let entries = &self.logs.get(&node)?.entries;
        Some((*entries.first_key_value()?.0, *entries.last_key_value()?.0))
    }

    fn len_bytes(&self, node: NodeId) -> u64 {
        self.logs.get(&node).map_or(0, |log| log.len)
    }

    fn first_seq_from(&self, node: NodeId, seq: u64) -> Option<u64> {
        let entries = &self.logs.get(&node)?.entries;
        entries.range(seq..).next().map(|(seq, _)| *seq)
    }
}

/// Decoded segments are cached only briefly, so that corruption on disk is still detected. The weight is in bytes.
const DECODED_CACHE_BOUNDS: MapLimits = MapLimits {
    ttl: Duration::from_millis(250),
    len_max: 64,
    weight_max: 1 << 20,
};

#[cfg(test)]
mod tests;
