//! Compacts this node's log, which every member stores and every newcomer downloads.
//!
//! Each time the log has grown by an eighth, and once after a start, it is scanned for its live records. If they make
//! up at most three quarters of it, a checkpoint replaces it. Scans thus read only a few times the bytes written.

use crate::log::{LogError, LogStore};
use crate::replica::checkpoint_parts::CheckpointWriter;
use crate::replica::{Replica, ReplicaAction};
use crate::segment::Segment;
use crate::time::UnixMillis;

impl<L: LogStore> Replica<L> {
    /// Signs the next part of a checkpoint, if one is under way or due. The call after the last part finishes it.
    pub(super) fn next_checkpoint_part(&mut self, now: UnixMillis) -> Option<Segment> {
        if self.checkpoint.is_none() {
            self.begin_checkpoint_if_due();
        }
        let checkpoint = self.checkpoint.as_mut()?;
        let Some(part) = checkpoint.next_part() else {
            self.checkpoint = None;
            self.scanned_len = self.log.len_bytes(self.me);
            return None;
        };
        let body = match checkpoint.read_part(&self.log) {
            Ok(body) => body,
            Err(error) => {
                self.give_up_checkpoint(error);
                return None;
            }
        };
        let segment = Segment::checkpoint(&self.identity, self.next_position(now), part, &body);
        Some(segment.expect("the body is of records and fits"))
    }

    fn begin_checkpoint_if_due(&mut self) {
        let len = self.log.len_bytes(self.me);
        if !self.has_written || len < SCAN_LEN_MIN || len < self.scanned_len / 8 * 9 {
            return;
        }
        let is_near_limit = len >= self.log_len_max / 4 * 3;
        // A CI job's log is dropped whole later, and a checkpoint would delay that until every member has been back.
        if self.directory.is_temporary(self.me) && !is_near_limit {
            return;
        }
        self.scanned_len = len;
        // A scan blocks while it reads the entire log, so a long log that is estimated to be mostly live is skipped.
        if len >= ESTIMATE_LEN_MIN
            && !is_near_limit
            && self.directory.live_path_bytes(self.me) > len / 2
        {
            return;
        }
        let live = match self.directory.live_records(self.me, &self.log) {
            Ok(live) => live,
            Err(error) => return self.give_up_checkpoint(error),
        };
        // Near the limit, at which peers refuse the log, a smaller gain is worth a checkpoint.
        let kept_eighths_max = if is_near_limit { 7 } else { 6 };
        if live.lens().sum::<usize>() <= live.log_bytes / 8 * kept_eighths_max {
            self.checkpoint = CheckpointWriter::new(live, &self.certificate);
        }
    }

    /// Abandons the checkpoint after a read error. A partial checkpoint is ignored, and a peer may repair the log.
    fn give_up_checkpoint(&mut self, error: LogError) {
        self.checkpoint = None;
        self.repair.mark_damaged(error.node, error.seq);
        self.actions.push(ReplicaAction::LogFailed(error));
    }
}

/// A log of fewer bytes is cheap, and is not scanned.
const SCAN_LEN_MIN: u64 = 32 << 10;
/// From this length in bytes on, a log is scanned only if an estimate says that a checkpoint is worth it.
const ESTIMATE_LEN_MIN: u64 = 8 << 20;
