//! Compacts this node's log when most of it is obsolete.

use crate::directory::Live;
use crate::log::Log;
use crate::replica::outbox::Checkpoint;
use crate::replica::{Action, EXAMINE_BYTES_MIN, Replica};
use crate::segment::{PARTS_MAX, Segment};
use crate::time::Millis;

impl<L: Log> Replica<L> {
    /// Signs the next part of a checkpoint, if one is under way or due.
    pub(super) fn next_checkpoint_part(&mut self, now: Millis) -> Option<Segment> {
        if self.checkpoint.is_none() {
            self.compact();
        }
        let Checkpoint { bodies, parts, .. } = self.checkpoint.as_mut()?;
        let part = (*parts - bodies.len() as u32, *parts);
        let Some(body) = bodies.pop_front() else {
            self.checkpoint = None;
            self.unexamined_bytes = 0;
            return None;
        };
        let segment = Segment::checkpoint(&self.identity, self.next_place(now), part, &body);
        Some(segment.expect("the body is of records and fits"))
    }

    /// Begins a checkpoint if that halves the log or, near the size limit, saves an eighth.
    ///
    /// The next scan happens after the log grows by half or nears the limit, and from there after
    /// each eighth. This keeps scanning within a few times the cost of writing.
    fn compact(&mut self) {
        if self.unexamined_bytes < self.examine_after {
            return;
        }
        self.unexamined_bytes = 0;
        // A scan reads the whole log into memory, so a long one is spared that while it is mostly live.
        let len = self.log.len_bytes(self.me);
        if (ESTIMATED_FROM..self.near_end()).contains(&len)
            && self.directory.live_path_bytes(self.me) > len / 2
        {
            self.examine_after = self.growth_to_examine(len as usize);
            return;
        }
        let live = match self.directory.live_records(self.me, &self.log) {
            Ok(live) => live,
            Err(error) => {
                self.repair.suspect(error.node, error.seq);
                self.actions.push(Action::LogFailed(error));
                return;
            }
        };
        let kept: usize = live.records.iter().map(|live| live.encoded.len()).sum();
        let all = live.log_bytes;
        let is_worth_it = if all as u64 >= self.near_end() {
            kept <= all / 8 * 7
        } else {
            kept <= all / 2
        };
        self.examine_after = self.growth_to_examine(all);
        if is_worth_it {
            self.examine_after = self.growth_to_examine(kept).max(self.examine_after);
            self.begin_checkpoint(&live);
        }
    }

    /// The length from which a log is close to refusing ordinary records.
    fn near_end(&self) -> u64 {
        self.log_len_max / 4 * 3
    }

    /// The growth that triggers the next scan of a log of this length.
    fn growth_to_examine(&self, log_bytes: usize) -> usize {
        let growth = match self.near_end().saturating_sub(log_bytes as u64) {
            0 => log_bytes / 8,
            left => usize::try_from(left).map_or(log_bytes / 2, |left| left.min(log_bytes / 2)),
        };
        EXAMINE_BYTES_MIN.max(growth)
    }

    fn begin_checkpoint(&mut self, live: &Live) {
        let bodies = self.bodies(live);
        let parts = match u32::try_from(bodies.len()) {
            Ok(parts) if parts <= PARTS_MAX => parts,
            Ok(_) | Err(_) => return,
        };
        self.checkpoint = Some(Checkpoint {
            len_bytes: bodies.iter().map(|body| body.len() as u64).sum(),
            bodies: bodies.into(),
            parts,
        });
    }

    /// The bodies of a checkpoint: the certificate, which peers need to accept it, then its
    /// dependencies, then the live records.
    fn bodies(&self, live: &Live) -> Vec<Vec<u8>> {
        let own = live.preamble(&self.certificate).into_iter();
        let encoded = own.filter_map(|record| record.encode().ok());
        let own = (0u16..)
            .zip(encoded)
            .map(|(index, record)| Segment::restate(0, index, &record));
        let restated = live
            .records
            .iter()
            .map(|live| Segment::restate(live.seq, live.index, &live.encoded));
        let mut bodies = vec![Vec::new()];
        for entry in own.chain(restated) {
            match bodies.last_mut() {
                Some(body) if body.len() + entry.len() <= PART_LEN => body.extend(entry),
                Some(_) | None => bodies.push(entry),
            }
        }
        bodies
    }
}

/// Bytes of records in a segment of a checkpoint, unless one record is longer.
const PART_LEN: usize = 15 * 1024;
const ESTIMATED_FROM: u64 = 8 << 20;
