//! Measures the store's disk usage and enforces its size cap, by evicting paths or refusing writes.
//!
//! Usage is the packs plus the derived bytes: the index, the locator and the emergency space. Eviction begins at
//! `thresholds.start`, a little below `thresholds.cap`.
//!
//! | whether bytes fit | the cap | the disk |
//! |---|---|---|
//! | `check_fits_under_cap` | after evicting all that may go | not checked |
//! | `fits_after_eviction` | after evicting all that may go | keeps its reserve |
//! | `fits_without_eviction` | as the store is now | keeps its reserve |
//! | `check_fits_on_disk` | not checked | keeps its reserve |
//! | `fits_on_disk_with_reserve` | not checked | may use its reserve and the emergency space |

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::{fs, io};

use rustix::fs::statvfs;

use crate::cap_thresholds::CapThreshold;
use crate::error::{IoContext, Result, StoreError, is_disk_full};
use crate::store::Store;
use crate::store::inner::StoreInner;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StorageStats {
    pub pack_bytes: u64,
    pub packs: u64,
    /// Bytes of the index, the table of chunk locations and the emergency space, as last measured.
    pub derived_bytes: u64,
    /// Chunks, counting copies.
    pub chunks: u64,
    /// NARs that are not servable until they are pushed again.
    pub damaged_nars: u64,
    /// Packs with needed data that had vanished when the store was opened.
    pub lost_packs: u64,
    pub size_cap: Option<u64>,
}

impl Store {
    /// Paths evicted by collections or writes since the store was opened. Incremented after the paths are removed.
    pub fn evicted_paths(&self) -> u64 {
        self.inner.size.evicted_paths.load(Ordering::Acquire)
    }

    /// Pack bytes freed since the store was opened.
    pub fn freed_bytes(&self) -> u64 {
        self.inner.size.freed_bytes.load(Ordering::Relaxed)
    }

    /// Fails if `len` bytes cannot fit under the cap even after evicting everything evictable.
    pub fn check_fits_under_cap(&self, len: u64) -> Result<()> {
        let room = self.capacity_for(len)?;
        if len <= room {
            return Ok(());
        }
        let what = format!("{len} bytes can never fit under the size cap, which leaves {room}");
        Err(StoreError::no_space(what, self.inner.options.size_cap))
    }

    /// Bytes available under the cap after evicting everything evictable. Finding the protected paths takes a scan of
    /// all paths, which is skipped if `len` is at most an eighth of the space. The result is then an upper bound.
    pub fn capacity_for(&self, len: u64) -> Result<u64> {
        let Some(thresholds) = self.inner.eviction_thresholds() else {
            return Ok(u64::MAX);
        };
        let derived = self.inner.size.derived.load(Ordering::Relaxed);
        let capacity = thresholds.start.saturating_sub(derived);
        if len > capacity / 8 {
            Ok(capacity.saturating_sub(self.inner.protected_bytes()?))
        } else {
            Ok(capacity)
        }
    }

    /// Whether `len` more bytes can be stored, evicting if necessary.
    pub fn fits_after_eviction(&self, len: u64) -> Result<bool> {
        match self.inner.check_fits_on_disk(len) {
            Ok(()) => Ok(self.capacity_for(len)? >= len),
            Err(StoreError::NoSpace { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Bytes of the NARs that pins or the [guard](Store::set_eviction_guard) keep from eviction. It scans all paths.
    pub fn protected_bytes(&self) -> Result<u64> {
        self.inner.protected_bytes()
    }

    /// The size of the store's file system and its free space, in bytes.
    pub fn disk_space(&self) -> Result<(u64, u64)> {
        self.inner.disk_space()
    }

    /// Runs `write`, and if the disk is full, releases the emergency space and runs it again. It is meant for small
    /// files outside the store that must be written before data can be removed.
    pub fn with_emergency_space<T>(&self, write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        self.inner.emergency_space.retry_if(write, is_disk_full)
    }

    /// The bytes by which the store exceeds a threshold of its size cap.
    pub fn bytes_above(&self, threshold: CapThreshold) -> u64 {
        let usage = self.usage();
        (usage.pack_bytes + usage.derived_bytes).saturating_sub(threshold.bytes_of(usage.size_cap))
    }

    /// Current storage statistics. Cheap.
    pub fn usage(&self) -> StorageStats {
        let damaged = self.inner.damaged.read().len();
        StorageStats {
            pack_bytes: self.inner.packs.size_bytes(),
            packs: self.inner.packs.ids().len() as u64,
            derived_bytes: self.inner.size.derived.load(Ordering::Relaxed),
            chunks: self.inner.locator.len_estimate(),
            damaged_nars: damaged as u64,
            lost_packs: self.inner.lost_packs,
            size_cap: self.inner.options.size_cap,
        }
    }
}

impl StoreInner {
    pub(crate) fn measure_size(&self) {
        let pack_bytes = self.packs.size_bytes();
        self.size.packs.store(pack_bytes, Ordering::Relaxed);
        self.measure_derived();
    }

    fn measure_derived(&self) {
        let derived = ["index", "locator"].map(|name| dir_bytes(&self.dir.join(name)));
        let derived = derived.iter().sum::<u64>() + self.emergency_space.bytes();
        self.size.derived.store(derived, Ordering::Relaxed);
    }

    /// Whether `len` more bytes fit without a collection.
    ///
    /// **Errors**: [`StoreError::NoSpace`] if the disk itself is nearly full.
    pub(crate) fn fits_without_eviction(&self, len: u64) -> Result<bool> {
        self.check_fits_on_disk(len)?;
        let Some(thresholds) = self.eviction_thresholds() else {
            return Ok(true);
        };
        if self.size.total() + len > thresholds.start {
            // Near the cap, index growth matters.
            self.measure_derived();
        }
        // The limit is `start`, unless the last eviction freed too little and `make_space` has raised it.
        let retry_at = self.size.retry_at.load(Ordering::Relaxed);
        Ok(self.size.total() + len <= thresholds.start.max(retry_at.min(thresholds.cap)))
    }

    /// Makes sure that `len` more bytes fit under the cap, evicting if they do not.
    ///
    /// Chunks never take disk usage past the cap: if garbage stays in packs in use for seconds, the chunk is refused.
    /// Metadata writes, which must not be refused, and index growth can exceed it until the next measurement, by less
    /// than 1 % in total. [`eviction_thresholds`](Self::eviction_thresholds) leaves a margin for them.
    pub(crate) fn make_space(&self, len: u64) -> Result<()> {
        let Some(thresholds) = self.eviction_thresholds() else {
            return Ok(());
        };
        let cap = thresholds.cap;
        self.shrink(thresholds, len)?;
        let size = self.size.total() + len;
        // If too little was freed, some growth is allowed first, so that not every chunk starts a collection.
        let retry_at = if size <= thresholds.start {
            0
        } else {
            size + (cap - thresholds.start) / 8
        };
        self.size.retry_at.store(retry_at, Ordering::Relaxed);
        if size <= cap {
            return Ok(());
        }
        let what = format!("size cap of {cap} bytes reached, and nothing may be evicted");
        Err(StoreError::no_space(what, self.options.size_cap))
    }

    /// Refuses chunks before the disk is completely full. A reserve stays free for metadata and removals.
    pub(crate) fn check_fits_on_disk(&self, len: u64) -> Result<()> {
        let (disk, free) = self.disk_space()?;
        let reserve = RESERVE_MAX.min(disk / 8);
        if len.saturating_add(reserve) <= free {
            self.emergency_space.grow_if_short();
            return Ok(());
        }
        Err(StoreError::disk_full(self.packs.root(), reserve))
    }

    /// Whether `len` bytes fit on the disk if the reserve and the emergency space are used too.
    pub(crate) fn fits_on_disk_with_reserve(&self, len: u64) -> bool {
        self.disk_space()
            .is_ok_and(|(_, free)| len <= free + self.emergency_space.bytes())
    }

    fn disk_space(&self) -> Result<(u64, u64)> {
        let root = self.packs.root();
        let disk = statvfs(root).context("stat", root)?;
        Ok((disk.f_blocks * disk.f_frsize, disk.f_bavail * disk.f_frsize))
    }
}

/// Disk left free for index and rows: 64 MiB, on a small disk an eighth.
const RESERVE_MAX: u64 = 64 << 20;

/// Bytes of the files in a folder; files that vanish meanwhile count as nothing.
fn dir_bytes(dir: &Path) -> u64 {
    let Ok(entries) = fs::read_dir(dir) else {
        return 0;
    };
    entries
        .flatten()
        .map(|entry| match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => dir_bytes(&entry.path()),
            // Space may be preallocated past the end of a file.
            Ok(metadata) => metadata.len().max(metadata.blocks() * 512),
            Err(_) => 0,
        })
        .sum()
}
