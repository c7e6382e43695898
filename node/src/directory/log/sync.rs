//! Syncs the log files to disk while other threads keep reading and appending to them.
//!
//! A *rewritten* log is a compacted or repaired copy, which replaces the original file once it is synced. This node's
//! next segment must be on disk before peers see it. So its writer leaves it in `staged`, this module writes it and
//! stores a `result`, and only then does the writer `append` it.
//!
//! Each function calls `lock` to get the logs, and releases them before it waits for the disk. Only one of them may run
//! at a time. `at(node, seq)` labels an error with a log and a segment, or with 0 for no particular segment.

use std::fs::{self, File};
use std::mem::take;
use std::ops::DerefMut;

use attic_p2p::log::LogError;
use bytes::Bytes;

use crate::directory::log::{LogFiles, at};

impl LogFiles {
    /// Writes the staged segment, and syncs repairs and rewrites.
    ///
    /// **Errors**: the next sync tries again. The next `LogStore::stage` returns the result for the staged segment.
    pub(crate) fn sync_due<G: DerefMut<Target = Self>>(
        lock: &impl Fn() -> G,
    ) -> Result<(), LogError> {
        write_staged(lock);
        let is_sync_requested = take(&mut lock().is_sync_requested);
        if is_sync_requested {
            Self::sync_all(lock)?;
        }
        Ok(())
    }

    /// Makes all changes so far durable.
    pub(crate) fn sync_all<G: DerefMut<Target = Self>>(
        lock: &impl Fn() -> G,
    ) -> Result<(), LogError> {
        // A retry is needed only if the repair of a damaged segment has rewritten a file during the sync.
        while !try_sync_all(lock)? {}
        Ok(())
    }
}

fn write_staged<G: DerefMut<Target = LogFiles>>(lock: &impl Fn() -> G) {
    let (seq, bytes, relies_on_others) = match &lock().staged {
        Some(staged) if staged.result.is_none() => {
            (staged.seq, staged.bytes.clone(), staged.relies_on_others)
        }
        Some(_) | None => return,
    };
    // If the segment depends on records in other members' logs, those must reach the disk first.
    let others_synced = if relies_on_others {
        LogFiles::sync_all(lock)
    } else {
        Ok(())
    };
    let result = others_synced.and_then(|()| write_own(lock, seq, &bytes));
    let logs = &mut *lock();
    if result.is_err()
        && let Some(log) = logs.logs.get_mut(&logs.own)
    {
        // This cuts the failed segment off the file. If that fails too, the next write does it.
        let _ = log.discard_ahead();
    }
    // Another segment may have been staged while the logs were unlocked, and must not get this result.
    if let Some(staged) = &mut logs.staged
        && staged.bytes == bytes
    {
        staged.result = Some(result);
    }
}

/// Writes and syncs a segment at the end of this node's log file. It counts as appended only after a later `append`.
fn write_own<G: DerefMut<Target = LogFiles>>(
    lock: &impl Fn() -> G,
    seq: u64,
    bytes: &Bytes,
) -> Result<(), LogError> {
    let mut logs = lock();
    let own = logs.own;
    let spare_space = logs.reserve.clone();
    let file = spare_space.run_write(|| logs.open_log(own)?.write_ahead(seq, bytes));
    // If the file is new or rewritten, its data is not enough: `sync_all` must make its name durable too.
    let has_other_changes = logs.unsynced.contains_key(&own);
    drop(logs);
    file.and_then(|file| file.sync_data())
        .map_err(at(own, seq))?;
    if has_other_changes {
        LogFiles::sync_all(lock)?;
    }
    Ok(())
}

/// Syncs all changed files, then installs rewritten copies, then deletes the files of logs that are no longer kept.
/// Returns false if a copy was rewritten again meanwhile, so that the synced file no longer exists.
fn try_sync_all<G: DerefMut<Target = LogFiles>>(lock: &impl Fn() -> G) -> Result<bool, LogError> {
    let logs = lock();
    if logs.is_synced() {
        return Ok(true);
    }
    let files: Vec<_> = logs
        .unsynced
        .keys()
        .map(|node| (*node, logs.logs[node].path.clone()))
        .collect();
    let rewritten = logs.rewritten.clone();
    let files_to_delete = logs.files_to_delete.clone();
    let change_count = logs.change_count;
    let own = logs.own;
    let dir = File::open(&logs.dir).map_err(at(own, 0))?;
    drop(logs);

    for (node, path) in files {
        File::open(path)
            .and_then(|file| file.sync_data())
            .map_err(at(node, 0))?;
    }
    // The directory is synced too, because a file may be new.
    dir.sync_all().map_err(at(own, 0))?;

    // The originals are replaced only now, because a compacted copy is useless without the logs that it refers to.
    if !rewritten.is_empty() {
        let mut logs = lock();
        if rewritten
            .iter()
            .any(|(node, change)| logs.rewritten.get(node) != Some(change))
        {
            return Ok(false);
        }
        for node in rewritten.into_keys() {
            logs.open_log(node)
                .and_then(|log| log.replace_original())
                .map_err(at(node, 0))?;
            logs.rewritten.remove(&node);
        }
        drop(logs);
        dir.sync_all().map_err(at(own, 0))?;
    }
    for path in &files_to_delete {
        // If this fails, the next start drops the log again.
        let _ = fs::remove_file(path);
    }
    let mut logs = lock();
    // Only this node's file stays open. Changes are numbered, and those made during this sync remain unsynced.
    logs.close_other();
    logs.files_to_delete.drain(..files_to_delete.len());
    logs.unsynced.retain(|_, change| *change > change_count);
    Ok(true)
}
