//! Compacts this node's log of changes, since peers refuse one longer than `log_len_max`. A *checkpoint* copies the
//! *live* records, those still in effect, into new segments (signed batches), its *parts*, which replace all earlier
//! ones. A *scan* reads the whole log to find the live records. It is due when `bytes_since_scan` reaches `scan_after`.

use std::ops::Range;

use crate::log::{LogError, LogStore};
use crate::replica::checkpoint_parts::CheckpointWriter;
use crate::replica::{Replica, ReplicaAction, SCAN_BYTES_MIN};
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
            self.bytes_since_scan = 0;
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

    /// Scans the log if that is due, and begins a checkpoint if it would save enough: an eighth of the log near the
    /// size limit, a quarter if the scan is for the sake of CI jobs, and otherwise half.
    fn begin_checkpoint_if_due(&mut self) {
        let is_due_for_ci_jobs = self.is_due_for_ci_jobs();
        if self.bytes_since_scan < self.scan_after && !is_due_for_ci_jobs {
            return;
        }
        self.bytes_since_scan = 0;
        // A scan blocks while it reads the entire log, so a long log that is estimated to be mostly live is skipped.
        let len = self.log.len_bytes(self.me);
        self.scanned_len = len;
        if (ESTIMATE_LEN_MIN..self.near_limit_len()).contains(&len)
            && self.directory.live_path_bytes(self.me) > len / 2
        {
            self.scan_after = self.growth_to_scan(len as usize);
            return;
        }
        let live = match self.directory.live_records(self.me, &self.log) {
            Ok(live) => live,
            Err(error) => return self.give_up_checkpoint(error),
        };
        let kept: usize = live.lens().sum();
        let all = live.log_bytes;
        let is_worth_it = if all as u64 >= self.near_limit_len() {
            kept <= all / 8 * 7
        } else if is_due_for_ci_jobs {
            kept <= all / 4 * 3
        } else {
            kept <= all / 2
        };
        self.scan_after = self.growth_to_scan(all);
        if is_worth_it {
            // Near the limit, the compacted log has more room to grow, so its next scan may be later than planned.
            self.scan_after = self.growth_to_scan(kept).max(self.scan_after);
            self.checkpoint = CheckpointWriter::new(live, &self.certificate);
        }
    }

    /// Each CI job joins as a new member and downloads all logs, so short logs pay off. If the cluster has had such
    /// jobs (`forgotten_jobs` lists finished ones), a scan is due once the log is an eighth longer than after the last.
    fn is_due_for_ci_jobs(&self) -> bool {
        if self.bytes_since_scan == 0 || self.directory.forgotten_jobs().next().is_none() {
            return false;
        }
        // A job's own log is dropped as a whole later, which a checkpoint in it would prevent.
        if self.directory.is_temporary(self.me) {
            return false;
        }
        let len = self.log.len_bytes(self.me);
        CI_COMPACTION_LENS.contains(&len) && len >= self.scanned_len / 8 * 9
    }

    /// The length from which a log is close to refusing ordinary records.
    fn near_limit_len(&self) -> u64 {
        self.log_len_max / 4 * 3
    }

    /// How many bytes may be written before the next scan: half of the log's length, but only up to `near_limit_len`.
    /// A log that is already that long may grow by an eighth. Scans thus read only a few times the bytes written.
    fn growth_to_scan(&self, log_bytes: usize) -> usize {
        let growth = match self.near_limit_len().saturating_sub(log_bytes as u64) {
            0 => log_bytes / 8,
            left => usize::try_from(left).map_or(log_bytes / 2, |left| left.min(log_bytes / 2)),
        };
        SCAN_BYTES_MIN.max(growth)
    }

    /// Abandons the checkpoint after a read error. A partial checkpoint is ignored, and a peer may repair the log.
    fn give_up_checkpoint(&mut self, error: LogError) {
        if self.checkpoint.take().is_some() {
            self.bytes_since_scan = 0;
            self.scan_after = SCAN_BYTES_MIN;
        }
        self.repair.mark_damaged(error.node, error.seq);
        self.actions.push(ReplicaAction::LogFailed(error));
    }
}

/// The log lengths that are compacted for CI jobs. A shorter log is cheap, and scanning a longer one blocks too long.
const CI_COMPACTION_LENS: Range<u64> = (32 << 10)..(32 << 20);
/// From this length in bytes on, a log is scanned only if an estimate says that a checkpoint is worth it.
const ESTIMATE_LEN_MIN: u64 = 8 << 20;
