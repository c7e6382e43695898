//! In-memory counters of the store's size on disk, and of what eviction and collection have freed.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Bytes on disk, kept current without querying the disk at every append to a pack.
#[derive(Default)]
pub(crate) struct SizeCounters {
    pub(super) packs: AtomicU64,
    /// Bytes of the indexes and the space that is set aside for a full disk, when last measured.
    pub(super) derived: AtomicU64,
    /// After an eviction freed too little, the total in bytes that must be exceeded before the next one. Otherwise 0.
    pub(super) retry_at: AtomicU64,
    /// Whether a write has waited in vain for garbage in packs that are in use, and nothing was freed since.
    pub(crate) is_garbage_stuck: AtomicBool,
    /// Paths evicted since the store was opened.
    pub(crate) evicted_paths: AtomicU64,
    /// Bytes freed by collections since the store was opened.
    pub(crate) freed_bytes: AtomicU64,
}

impl SizeCounters {
    /// Counts bytes just appended.
    pub(super) fn add(&self, len: u64) {
        self.packs.fetch_add(len, Ordering::Relaxed);
    }

    /// Bytes on disk.
    pub(crate) fn total(&self) -> u64 {
        self.packs.load(Ordering::Relaxed) + self.derived.load(Ordering::Relaxed)
    }
}
