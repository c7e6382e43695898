//! The thresholds of the size cap, as shares of it.

/// A share of the size cap, in percent. Eviction itself begins just below the cap: see `Pressure`.
#[derive(Clone, Copy, Debug)]
pub enum CapShare {
    /// A member takes copies while the paths that it may not evict stay within this.
    Promises = 60,
    /// Above this it hands them over, down to `Promises`. The gap keeps paths from moving back.
    Handover = 70,
    /// Above this size of the store, idle uploads are dropped sooner, which spares paths.
    ShortOfSpace = 75,
    /// A push waits for a handover if it exceeds this together with what may not be evicted.
    PushFits = 80,
    /// Above this size of the store, garbage is collected ahead of its time.
    Collection = 95,
    /// A store exceeds this only if its cap was lowered.
    Whole = 100,
}

impl CapShare {
    /// The share in bytes. Without a cap, nothing exceeds it.
    pub fn of(self, cap: Option<u64>) -> u64 {
        cap.map_or(u64::MAX, |cap| cap / 100 * self as u64)
    }
}

/// The store's own thresholds, in bytes. They depend on the length of a pack too.
#[cfg(feature = "backends")]
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pressure {
    /// Writes are refused above this size.
    pub(crate) cap: u64,
    /// Collection starts above this size. Below it there is room to rewrite a pack.
    pub(crate) start: u64,
    /// Up to this size, eviction waits for garbage that cannot be freed yet. Above it there may
    /// soon be no room to rewrite a pack, and only fully dead packs could be freed.
    critical: u64,
    /// Collection stops below this size.
    pub(crate) target: u64,
}

#[cfg(feature = "backends")]
impl Pressure {
    /// Thresholds for a cap of `cap` bytes. Two packs fit between start and cap, since a pack may
    /// exceed `pack_len` by one record.
    pub(crate) fn below(cap: u64, pack_len: u64) -> Pressure {
        // Leaves a margin for pack footers and for index growth between measurements.
        const UNMEASURED_MAX: u64 = 1 << 20;
        let cap = cap - UNMEASURED_MAX.min(cap / 64);
        let start = cap - (2 * pack_len).min(cap / 8);
        Pressure {
            cap,
            start,
            critical: start + (cap - start) / 4,
            target: start - start / 10,
        }
    }

    /// Bytes to evict from a store of `total` bytes before writing `len` more.
    ///
    /// `held_back` is the garbage in packs currently in use. It will be freed later, so below the
    /// critical size nothing is evicted in its place.
    pub(crate) fn wanted(&self, total: u64, len: u64, held_back: u64) -> u64 {
        let excess = total.saturating_sub(self.target);
        let beyond = if total + len > self.critical {
            total + len - self.start
        } else {
            0
        };
        excess.saturating_sub(held_back).max(beyond)
    }
}
