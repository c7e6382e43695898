//! Emergency disk space, released when the disk is full.
//!
//! Opening the store's index and removing data both need a little space. A preallocated file, named `ballast`, is
//! deleted to provide it on a full disk, and recreated when there is space again.

use std::fmt::Display;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{FallocateFlags, fallocate};

use crate::error::{Result, StoreError};

/// A preallocated file of up to `len` bytes.
pub(crate) struct EmergencySpaceFile {
    path: PathBuf,
    len: u64,
    /// Whether the file may be shorter than `len`.
    is_short: AtomicBool,
}

impl EmergencySpaceFile {
    /// Creates the handle for the store in `dir`. Does not touch disk.
    pub(super) fn new(dir: &Path, len: u64) -> Self {
        Self {
            path: dir.join("ballast"),
            len,
            is_short: AtomicBool::new(true),
        }
    }

    /// Calls [`grow`](Self::grow) if the file is missing or short. Cheap otherwise.
    pub(super) fn grow_if_short(&self) {
        if self.is_short.load(Ordering::Relaxed) {
            self.grow();
        }
    }

    /// Grows the file as far as the disk allows. Ignores errors: the store works without it.
    pub(super) fn grow(&self) {
        self.is_short
            .store(self.bytes() < self.len, Ordering::Relaxed);
        if !self.is_short.load(Ordering::Relaxed) {
            return;
        }
        let mut options = fs::File::options();
        options.create(true).truncate(false).write(true);
        let Ok(file) = options.open(&self.path) else {
            return;
        };
        // The length is lowered in small steps, to take nearly all free space. Other programs would use up what is
        // left, and the file would then shrink with each release.
        let step = LEN_MIN.max(self.len / 32);
        let mut len = self.len;
        while len >= LEN_MIN && fallocate(&file, FallocateFlags::empty(), 0, len).is_err() {
            len = len.saturating_sub(step);
        }
        self.is_short.store(len < self.len, Ordering::Relaxed);
    }

    pub(super) fn bytes(&self) -> u64 {
        fs::metadata(&self.path).map_or(0, |file| file.blocks() * BLOCK_LEN)
    }

    /// Runs `work`. If it runs out of space, deletes the file, retries, and restores as much of the file as fits.
    pub(crate) fn retry_if_disk_full<T>(&self, work: impl FnMut() -> Result<T>) -> Result<T> {
        self.retry_if(work, |error| matches!(error, StoreError::NoSpace { .. }))
    }

    pub(super) fn retry_if<T, E: Display>(
        &self,
        mut work: impl FnMut() -> Result<T, E>,
        is_out_of_space: impl Fn(&E) -> bool,
    ) -> Result<T, E> {
        let mut outcome = work();
        if let Err(error) = &outcome
            && is_out_of_space(error)
            && fs::remove_file(&self.path).is_ok()
        {
            tracing::warn!(%error, "no space left; releasing the ballast");
            outcome = work();
            self.grow();
        }
        outcome
    }
}

/// The unit of `st_blocks`.
const BLOCK_LEN: u64 = 512;
/// The smallest file that is worth allocating.
const LEN_MIN: u64 = 16 << 10;
