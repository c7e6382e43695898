//! Compresses pieces as hard as the link to their receiver leaves time for.

use std::cell::RefCell;
use std::io;
use std::time::{Duration, Instant};

use zstd::bulk::Compressor;

/// How fast one member takes compressed pieces. Pure: time is an argument.
#[derive(Clone, Copy)]
pub(super) struct LinkRate {
    /// Bytes per second.
    rate: Option<u64>,
    /// The sample that is being taken.
    since: Instant,
    bytes: u64,
    sent_at: Instant,
}

impl LinkRate {
    pub(super) fn new(now: Instant) -> LinkRate {
        LinkRate {
            rate: None,
            since: now,
            bytes: 0,
            sent_at: now,
        }
    }

    pub(super) fn sent(&mut self, bytes: u64, now: Instant) {
        if now - std::mem::replace(&mut self.sent_at, now) > PAUSE_MIN {
            (self.since, self.bytes) = (now, 0);
        }
        self.bytes += bytes;
        if self.bytes >= SAMPLE_LEN {
            let sample = (self.bytes as f64 / (now - self.since).as_secs_f64()) as u64;
            // A low sample may be the fault of the receiver's Nix, a high one is never wrong.
            self.rate = Some(sample.max(self.rate.unwrap_or(0) / 8 * 7));
            (self.since, self.bytes) = (now, 0);
        }
    }

    /// The highest zstd level at which one core keeps the link full.
    pub(super) fn level(&self) -> i32 {
        match self.rate.map(|rate| rate >> 20) {
            Some(..8) => 6,
            Some(8..30) => 3,
            Some(30..60) | None => 1,
            Some(60..) => FASTEST,
        }
    }
}

/// Setting a compressor up costs as much as a small piece, so each thread keeps one.
pub(super) fn compress(piece: &[u8], level: i32) -> io::Result<Vec<u8>> {
    thread_local!(static COMPRESSOR: RefCell<Compressor<'static>> = RefCell::default());
    COMPRESSOR.with_borrow_mut(|compressor| {
        compressor.set_compression_level(level)?;
        compressor.compress(piece)
    })
}

const FASTEST: i32 = -2;
const SAMPLE_LEN: u64 = 4 << 20;
/// After a longer gap the member has been idle, not slow.
const PAUSE_MIN: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_level_follows_the_link_and_ignores_pauses() {
        let mut now = Instant::now();
        let mut link = LinkRate::new(now);
        assert_eq!(link.level(), 1);
        let mut level_after = |pause: u64, mib_per_second: u64, mib: u64| {
            now += Duration::from_secs(pause);
            for _ in 0..mib * 4 {
                now += Duration::from_micros(250_000 / mib_per_second);
                link.sent(256 << 10, now);
            }
            link.level()
        };
        assert_eq!(level_after(0, 2, 8), 6);
        assert_eq!(level_after(0, 110, 10), FASTEST);
        assert_eq!(level_after(600, 110, 4), FASTEST);
        assert_eq!(level_after(0, 12, 4), FASTEST, "one low sample");
        assert_eq!(level_after(0, 12, 100), 3);
    }
}
