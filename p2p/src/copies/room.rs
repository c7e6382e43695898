//! How much a member may promise.

/// The space of a member, in bytes.
///
/// A member promises up to 60 % of its size cap, and hands promises over above 70 %. The gap keeps
/// paths from moving back and forth, and the rest is for its own pushes and downloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Room {
    /// The size cap, if there is one.
    pub cap: Option<u64>,
    /// The size of the store.
    pub used: u64,
    /// The part of `used` that may not be evicted.
    pub bound: u64,
    /// The size of the file system.
    pub disk: u64,
    /// Its free space.
    pub free: u64,
}

impl Room {
    /// Whether a new promise of `len` bytes fits without evicting another.
    pub fn takes(&self, len: u64) -> bool {
        self.bound.saturating_add(len) <= self.share(PROMISED_PERCENT)
    }

    /// Whether a copy that does not bind fits without evicting anything.
    pub fn takes_spare(&self, len: u64) -> bool {
        self.used.saturating_add(len) <= self.share(PROMISED_PERCENT)
    }

    /// Whether `len` more bytes leave a fifth of the disk free, or 10 GiB of a large one.
    pub fn fits_on_disk(&self, len: u64) -> bool {
        self.free.saturating_sub(len) >= (self.disk / 5).min(FREE_MAX)
    }

    /// The bytes to hand over before this member takes a push of `incoming` bytes.
    pub fn excess(&self, incoming: u64) -> u64 {
        let bound = self.bound.saturating_add(incoming);
        if bound <= self.share(HANDOVER_PERCENT) {
            return 0;
        }
        (bound - self.share(PROMISED_PERCENT)).min(self.bound)
    }

    fn share(&self, percent: u64) -> u64 {
        self.cap.map_or(u64::MAX, |cap| cap / 100 * percent)
    }
}

const PROMISED_PERCENT: u64 = 60;
const HANDOVER_PERCENT: u64 = 70;
const FREE_MAX: u64 = 10 << 30;
