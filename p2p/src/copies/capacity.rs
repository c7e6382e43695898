//! Computes how many bytes a member may promise, and when it must hand some over to others.
//!
//! A promised path may not be evicted. The gap between the two limits, 60 % and 70 %, keeps paths from moving back.

use attic_store::CapThreshold;

/// A measurement of a member's storage, in bytes. Space that it does not promise is for its own pushes and downloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StorageCapacity {
    /// The configured limit on the size of the node's store, if there is one.
    pub cap: Option<u64>,
    /// The size of the store.
    pub used: u64,
    /// The part of `used` that may not be evicted.
    pub protected: u64,
    pub disk: u64,
    pub free: u64,
}

impl StorageCapacity {
    /// Returns whether the protected bytes stay within 60 % of the cap with a new promise of `len` bytes.
    pub fn fits_promise(&self, len: u64) -> bool {
        self.protected.saturating_add(len) <= CapThreshold::Promises.bytes_of(self.cap)
    }

    /// Returns whether the entire store stays within 60 % of the cap with a new copy that could be evicted again.
    pub fn fits_evictable_copy(&self, len: u64) -> bool {
        self.used.saturating_add(len) <= CapThreshold::Promises.bytes_of(self.cap)
    }

    /// Returns whether `len` more bytes leave a fifth of the disk free, or 10 GiB of a large one.
    pub fn fits_on_disk(&self, len: u64) -> bool {
        self.free.saturating_sub(len) >= (self.disk / 5).min(FREE_RESERVE_MAX)
    }

    /// Returns the bytes to hand over before a push of `incoming` bytes: none up to 70 % of the cap, else down to 60 %.
    pub fn excess_bytes(&self, incoming: u64) -> u64 {
        let protected = self.protected.saturating_add(incoming);
        if protected <= CapThreshold::Handover.bytes_of(self.cap) {
            return 0;
        }
        (protected - CapThreshold::Promises.bytes_of(self.cap)).min(self.protected)
    }
}

const FREE_RESERVE_MAX: u64 = 10 << 30;
