//! The logs of the cluster's nodes on disk.
//!
//! One file per node, `log/<peer id>.log`; its form is in [`file`](mod@file).
//!
//! This node's segments are synced before they are published. Other nodes' segments can be fetched
//! again, and are synced only when this node relies on them.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use attic_p2p::ids::NodeId;
use attic_p2p::log::{Log, LogError};
use attic_store::atomic_file::sync_parent;
use bytes::Bytes;
use parking_lot::Mutex;

use crate::cluster::directory::log::file::LogFile;

mod file;

/// All logs. Every call blocks on the disk.
pub(crate) struct LogFiles {
    dir: PathBuf,
    /// The node whose segments are synced.
    own: NodeId,
    logs: BTreeMap<NodeId, LogFile>,
    /// The other nodes' logs that may have unsynced segments, each with the number of its last append.
    unsynced: Mutex<BTreeMap<NodeId, u64>>,
    appends: u64,
}

/// Log files that can be synced while the logs are in use.
pub(crate) struct Unsynced {
    files: Vec<(NodeId, PathBuf)>,
    appends: u64,
}

impl Unsynced {
    pub(crate) fn sync(&self) -> Result<(), LogError> {
        for (node, path) in &self.files {
            File::open(path)
                .and_then(|file| file.sync_data())
                .map_err(at(*node, 0))?;
        }
        // A file may be new.
        if let Some((node, path)) = self.files.first() {
            sync_parent(path).map_err(at(*node, 0))?;
        }
        Ok(())
    }
}

impl LogFiles {
    /// Opens the logs in `dir` for the node `own`. Torn ends are cut off.
    ///
    /// **Errors**: the directory or a file cannot be used. A file not named after a node is left
    /// alone.
    pub(crate) fn open(dir: &Path, own: NodeId) -> io::Result<LogFiles> {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let mut logs = BTreeMap::new();
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            let node = path
                .file_name()
                .and_then(|name| name.to_str())
                .and_then(|name| name.strip_suffix(".log")?.parse().ok());
            if let Some(node) = node {
                logs.insert(node, LogFile::open(&path, node)?);
            }
        }
        let dir = dir.to_owned();
        // The last process may have been killed.
        let unsynced = Mutex::new(logs.keys().map(|node| (*node, 0)).collect());
        Ok(LogFiles {
            dir,
            own,
            logs,
            unsynced,
            appends: 0,
        })
    }

    pub(crate) fn unsynced(&self) -> Unsynced {
        Unsynced {
            files: self
                .unsynced
                .lock()
                .keys()
                .map(|node| (*node, self.path(node)))
                .collect(),
            appends: self.appends,
        }
    }

    pub(crate) fn note_synced(&self, synced: &Unsynced) {
        self.unsynced
            .lock()
            .retain(|_, append| *append > synced.appends);
    }

    pub(crate) fn total_len_bytes(&self) -> u64 {
        self.logs.values().map(|log| log.len).sum()
    }

    /// Segments of all logs.
    pub(crate) fn count(&self) -> u64 {
        self.logs.values().map(|log| log.entries.len() as u64).sum()
    }

    /// Opens or creates the log of `node`. Syncs the directory when creating this node's log.
    fn of(&mut self, node: NodeId) -> io::Result<&mut LogFile> {
        if !self.logs.contains_key(&node) {
            let log = LogFile::open(&self.path(&node), node)?;
            if node == self.own {
                File::open(&self.dir)?.sync_all()?;
            }
            self.logs.insert(node, log);
        }
        Ok(self.logs.get_mut(&node).expect("it was just put there"))
    }

    /// Restores a corrupt or lost segment.
    fn repair_segment(&mut self, node: NodeId, seq: u64, segment: &[u8]) -> io::Result<()> {
        let log = self.logs.get_mut(&node).ok_or(io::ErrorKind::NotFound)?;
        if log.overwrite(seq, segment)? {
            return Ok(());
        }
        log.rewrite(0, Some((seq, segment)))
    }

    fn path(&self, node: &NodeId) -> PathBuf {
        self.dir.join(format!("{node}.log"))
    }
}

fn at(node: NodeId, seq: u64) -> impl Fn(io::Error) -> LogError {
    move |source| LogError { node, seq, source }
}

impl Log for LogFiles {
    fn append(&mut self, node: NodeId, seq: u64, bytes: Bytes) -> Result<(), LogError> {
        let is_own = node == self.own;
        let append = |log: &mut LogFile| {
            log.append(seq, &bytes)?;
            if is_own { log.sync_last() } else { Ok(()) }
        };
        self.of(node).and_then(append).map_err(at(node, seq))?;
        if !is_own {
            self.appends += 1;
            self.unsynced.get_mut().insert(node, self.appends);
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), LogError> {
        let unsynced = self.unsynced();
        unsynced.sync()?;
        self.note_synced(&unsynced);
        Ok(())
    }

    fn read(&self, node: NodeId, seq: u64) -> Result<Option<Bytes>, LogError> {
        let read = self.logs.get(&node).map_or(Ok(None), |log| log.read(seq));
        read.map_err(at(node, seq))
    }

    /// Overwrites in place if the length matches, otherwise rewrites the file. Durable.
    fn repair(&mut self, node: NodeId, seq: u64, bytes: Bytes) -> Result<(), LogError> {
        self.repair_segment(node, seq, &bytes)
            .map_err(at(node, seq))
    }

    /// Rewrites the file only if at least half of it is dropped.
    fn forget_before(&mut self, node: NodeId, seq: u64) -> Result<(), LogError> {
        let Some(log) = self.logs.get_mut(&node) else {
            return Ok(());
        };
        let kept: u64 = log.entries.range(seq..).map(|(_, e)| e.whole_len()).sum();
        if kept > log.len / 2 || log.entries.range(..seq).next().is_none() {
            return Ok(());
        }
        log.rewrite(seq, None).map_err(at(node, seq))
    }

    fn forget_after(&mut self, node: NodeId, seq: u64) -> Result<(), LogError> {
        let cut = self.logs.get_mut(&node).map(|log| log.cut_after(seq));
        cut.unwrap_or(Ok(())).map_err(at(node, seq))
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

    fn first_from(&self, node: NodeId, seq: u64) -> Option<u64> {
        let entries = &self.logs.get(&node)?.entries;
        entries.range(seq..).next().map(|(seq, _)| *seq)
    }
}

#[cfg(test)]
mod tests;
