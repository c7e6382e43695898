//! Preallocates disk space for sled's log, the file in which it keeps the index.
//!
//! Once sled hits a full disk, it refuses all writes until reopened. Space is therefore preallocated past the end of
//! the log, and writers check it first. If another program fills the disk, writes are refused but the index stays
//! usable, and writes resume once there is space.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::statvfs;
use rustix::io::Errno;

use crate::error::{IoContext, Result, StoreError};
use crate::lock::Mutex;

/// The space allocated past the end of a log.
pub(super) struct IndexDiskReserve {
    path: PathBuf,
    file: File,
    /// Bytes to keep allocated.
    len: u64,
    /// Locked while more is allocated.
    growing: Mutex<()>,
}

impl IndexDiskReserve {
    /// A reserve of about `len` bytes for the existing log at `path`.
    pub(super) fn open(path: PathBuf, len: u64) -> Result<Self> {
        let opened = File::options().write(true).open(&path);
        let file = opened.context("open", &path)?;
        Ok(Self {
            path,
            file,
            len,
            growing: Mutex::default(),
        })
    }

    /// Makes sure that `len` bytes can be written, and half of the reserve is left after that.
    pub(super) fn ensure(&self, len: u64) -> Result<()> {
        self.ensure_beyond(len, self.len / 2)
    }

    /// Like [`ensure`](Self::ensure), but leaves only a quarter, so that removals work even when additions are refused.
    pub(super) fn ensure_for_removal(&self, len: u64) -> Result<()> {
        self.ensure_beyond(len, self.len / 4)
    }

    /// Makes sure that `len + beyond` bytes are allocated past the end. If they are not, refills the whole reserve.
    fn ensure_beyond(&self, len: u64, beyond: u64) -> Result<()> {
        if self.end_and_reserve()?.1 >= len + beyond {
            return Ok(());
        }
        let _exclusive = self.growing.lock();
        let (end, _) = self.end_and_reserve()?;
        match allocate(&self.file, end + self.len + len) {
            Ok(()) => Ok(()),
            // The file system cannot preallocate, so check the free space instead.
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => self.ensure_free(len + beyond),
            // Another thread, or the part of the failed call that succeeded, may have allocated enough.
            Err(_) if self.end_and_reserve()?.1 >= len + beyond => Ok(()),
            Err(_) if self.allocate_less(end, len + beyond) => Ok(()),
            failed => failed.context("reserve space for", &self.path),
        }
    }

    /// Tries successively smaller allocations past `end`. Returns whether it got `enough`.
    fn allocate_less(&self, end: u64, enough: u64) -> bool {
        let mut len = self.len / 2;
        while len >= ALLOCATION_MIN {
            if allocate(&self.file, end + len).is_ok() {
                return len >= enough;
            }
            len /= 2;
        }
        false
    }

    /// The end of the log and the bytes allocated past it.
    fn end_and_reserve(&self) -> Result<(u64, u64)> {
        let metadata = self.file.metadata().context("stat", &self.path)?;
        // Holes before the end reduce the result, so they get allocated too.
        let allocated = metadata.blocks() * BLOCK_LEN;
        Ok((metadata.len(), allocated.saturating_sub(metadata.len())))
    }

    fn ensure_free(&self, len: u64) -> Result<()> {
        let dir = self.path.parent().unwrap_or(Path::new("."));
        let disk = statvfs(dir).context("stat", dir)?;
        if disk.f_bavail * disk.f_frsize >= len {
            return Ok(());
        }
        Err(StoreError::disk_full(dir, len))
    }
}

/// Allocates the first `len` bytes of `file` without changing its length.
#[cfg(target_os = "linux")]
fn allocate(file: &File, len: u64) -> Result<(), Errno> {
    rustix::fs::fallocate(file, rustix::fs::FallocateFlags::KEEP_SIZE, 0, len)
}

/// APFS copies on write, so allocated space guarantees nothing: free space is checked instead.
#[cfg(not(target_os = "linux"))]
fn allocate(_: &File, _: u64) -> Result<(), Errno> {
    Err(Errno::OPNOTSUPP)
}

/// Smallest worthwhile allocation.
const ALLOCATION_MIN: u64 = 16 << 10;
/// The unit of `st_blocks`.
const BLOCK_LEN: u64 = 512;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_is_allocated_behind_the_end_and_the_end_stays() {
        let dir = tempfile::tempdir().expect("temporary folder");
        let path = dir.path().join("log");
        std::fs::write(&path, [1; 10_000]).expect("writes");
        let reserve = IndexDiskReserve::open(path.clone(), 1 << 20).expect("opens");
        for len in [0, 100, 3 << 20] {
            reserve.ensure(len).expect("there is space");
            reserve.ensure_for_removal(len).expect("there is space");
            assert_eq!(std::fs::metadata(&path).expect("stat").len(), 10_000);
        }
        let (_, ahead) = reserve.end_and_reserve().expect("stat");
        // A file system without preallocation has nothing past the end.
        assert!(!(4096..3 << 20).contains(&ahead), "{ahead}");
    }
}
