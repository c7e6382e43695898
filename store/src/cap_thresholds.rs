//! The fill levels of a store's size cap at which a node changes its behaviour.
//!
//! Collection copies the live records out of packs, so it needs free space itself. A member may not evict a path that
//! it has promised to keep until it has handed that promise over.

/// A fill level, in percent of the size cap. Eviction itself begins just below the cap: see `EvictionThresholds`.
#[derive(Clone, Copy, Debug)]
pub enum CapThreshold {
    /// A member accepts copies of other members' paths only while the paths that it may not evict fit in this level.
    Promises = 60,
    /// When the paths that it may not evict exceed this level, a member hands promises over until those paths fit in
    /// `Promises`. The gap between the two levels keeps paths from moving back and forth.
    Handover = 70,
    /// Above this store size, the data of idle uploads is released sooner, so that fewer paths are evicted.
    ShortOfSpace = 75,
    /// A push waits for a handover if its size plus that of the paths that may not be evicted exceeds this level.
    PushFits = 80,
    /// Above this store size, garbage is collected ahead of schedule.
    Collection = 95,
    /// A store exceeds this only if its cap was lowered.
    Full = 100,
}

impl CapThreshold {
    /// The threshold in bytes. Without a cap, it is `u64::MAX`.
    pub fn bytes_of(self, cap: Option<u64>) -> u64 {
        cap.map_or(u64::MAX, |cap| cap / 100 * self as u64)
    }
}

/// The store sizes, in bytes, at which collection and eviction start and stop. They depend on the pack length too.
#[cfg(feature = "backends")]
#[derive(Clone, Copy, Debug)]
pub(crate) struct EvictionThresholds {
    /// Writes are refused above this size.
    pub(crate) cap: u64,
    /// Collection starts above this size. Below it there is space to rewrite a pack.
    pub(crate) start: u64,
    /// Up to this size, eviction waits for garbage that cannot be freed yet. Above it there may soon be no space to
    /// rewrite a pack, and only fully dead packs could be freed.
    critical: u64,
    /// Collection stops below this size.
    pub(crate) target: u64,
}

#[cfg(feature = "backends")]
impl EvictionThresholds {
    /// The limits for a cap of `cap` bytes. Rewriting a pack needs space for a copy of it, and a pack may exceed its
    /// target length `pack_len`. So `start` leaves space for two packs, but at most an eighth of the cap.
    pub(crate) fn for_cap(cap: u64, pack_len: u64) -> EvictionThresholds {
        // Leaves a margin for pack footers and for index growth between measurements.
        const UNMEASURED_MAX: u64 = 1 << 20;
        let cap = cap - UNMEASURED_MAX.min(cap / 64);
        let start = cap - (2 * pack_len).min(cap / 8);
        EvictionThresholds {
            cap,
            start,
            critical: start + (cap - start) / 4,
            target: start - start / 10,
        }
    }

    /// Bytes to evict from a store of `total` bytes before writing `len` more.
    ///
    /// `deferred_garbage` is the garbage in packs that are in use. It will be freed later, so it counts as freed.
    /// Beyond `critical` that cannot be waited for, and at least enough is evicted to get back to `start`.
    pub(crate) fn bytes_to_evict(&self, total: u64, len: u64, deferred_garbage: u64) -> u64 {
        let excess = total.saturating_sub(self.target);
        let critical_excess = if total + len > self.critical {
            total + len - self.start
        } else {
            0
        };
        excess.saturating_sub(deferred_garbage).max(critical_excess)
    }
}
