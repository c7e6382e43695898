//! Allocates the sequence numbers that order the store's changes of metadata. For one key, the highest number wins.

use std::fs;
use std::path::{Path, PathBuf};

use crate::atomic_file::{self, DEFAULT_MODE};
use crate::error::{IoContext, Result, StoreError};
use crate::lock::Mutex;

/// Issues numbers that are never reused, even after a crash.
///
/// A new number must exceed every number in the index and in the packs, and either may have numbers that the other
/// lost. So numbers are reserved in blocks in a small durable file, and each start uses a new block.
pub(super) struct SequenceAllocator {
    path: PathBuf,
    /// Numbers to skip after the highest known one: 0, or [`GAP`] if the file was damaged and more may be in use.
    gap: u64,
    state: Mutex<ReservedSequenceRange>,
}

struct ReservedSequenceRange {
    next: u64,
    /// The first number that is not reserved.
    limit: u64,
}

impl SequenceAllocator {
    /// Starts above every number reserved so far.
    pub(super) fn open(dir: &Path) -> Result<Self> {
        let path = dir.join("sequence");
        let next = match fs::read(&path) {
            Ok(bytes) => String::from_utf8_lossy(&bytes).trim().parse().ok(),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Some(1),
            Err(error) => return Err(StoreError::io("read", &path, error)),
        };
        if next.is_none() {
            tracing::warn!(file = %path.display(), "sequence file is damaged; skipping far past the highest known row number");
        }
        let (next, gap) = next.map_or((1, GAP), |next| (next, 0));
        Ok(Self {
            path,
            gap,
            state: Mutex::new(ReservedSequenceRange { next, limit: next }),
        })
    }

    /// Also starts above `seen`: packs may have been moved here without the sequence file.
    pub(super) fn raise_above(&self, seen: u64) {
        let mut state = self.state.lock();
        if state.next <= seen.saturating_add(self.gap) {
            state.next = seen.saturating_add(self.gap).saturating_add(1);
            state.limit = state.next;
        }
    }

    pub(super) fn next(&self) -> Result<u64> {
        let mut state = self.state.lock();
        if state.next >= state.limit {
            let limit = state.next.saturating_add(BLOCK_LEN);
            let written = atomic_file::replace(&self.path, format!("{limit}\n"), DEFAULT_MODE);
            written.context("write", &self.path)?;
            state.limit = limit;
        }
        let number = state.next;
        state.next += 1;
        Ok(number)
    }
}

/// Numbers reserved per file write.
const BLOCK_LEN: u64 = 1 << 20;
/// Exceeds any count of numbers that a crash could have lost.
const GAP: u64 = 1 << 40;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_rise_over_restarts_and_above_what_was_seen() {
        let dir = tempfile::tempdir().expect("temporary folder");
        let mut last = 0;
        for seen in [0, 5, 10 * BLOCK_LEN] {
            let sequence = SequenceAllocator::open(dir.path()).expect("opens");
            sequence.raise_above(seen);
            for _ in 0..3 {
                let next = sequence.next().expect("a number");
                assert!(next > last.max(seen), "{next} after {last}, seen {seen}");
                last = next;
            }
        }
    }

    #[test]
    fn numbers_skip_far_ahead_after_a_damaged_file() {
        let dir = tempfile::tempdir().expect("temporary folder");
        for damaged in [&b"many"[..], b"", b"\xff1\n"] {
            fs::write(dir.path().join("sequence"), damaged).expect("writes");
            let sequence = SequenceAllocator::open(dir.path()).expect("opens");
            sequence.raise_above(7);
            assert!(sequence.next().expect("a number") > GAP);
            let again = SequenceAllocator::open(dir.path()).expect("opens");
            assert!(again.next().expect("a number") > GAP);
        }
    }
}
