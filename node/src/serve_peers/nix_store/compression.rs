//! Compresses the pieces that this machine's Nix store serves. The slower a member's link is, the higher the zstd
//! level.

use std::cell::RefCell;
use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use zstd::bulk::Compressor;

/// Chooses the zstd level for one member, by whether the link or the processor is the bottleneck. It reads no clock.
///
/// The *load* is the share of the time in which one of the member's pieces is being prepared or waits for a processor.
/// Under a high load the link waits for the processor, and under a low load the processor waits for the link.
#[derive(Clone)]
pub(super) struct ZstdLevelTuner {
    /// An index into [`LEVELS`].
    step: usize,
    /// The start of the current sample of the load. `busy` and `pieces` count from then.
    sample_started_at: Instant,
    /// The periods in which pieces were being prepared, in order and without overlaps.
    busy: Vec<Range<Instant>>,
    pieces: u32,
}

impl ZstdLevelTuner {
    pub(super) fn new(now: Instant) -> Self {
        Self::at_step(0, now)
    }

    /// Starts at the highest level, because on a slow link the pieces may be too far apart to make a sample.
    pub(super) fn for_slow_link(now: Instant) -> Self {
        Self::at_step(LEVELS.len() - 1, now)
    }

    fn at_step(step: usize, now: Instant) -> Self {
        Self {
            step,
            sample_started_at: now,
            busy: Vec::new(),
            pieces: 0,
        }
    }

    pub(super) fn level(&self) -> i32 {
        LEVELS[self.step].0
    }

    /// Records that a piece is ready to be sent, and adjusts the level at the end of a sample.
    pub(super) fn record_piece(&mut self, requested_at: Instant, now: Instant) {
        let last_end = self.busy.last().map(|period| period.end);
        let idle_since = last_end.unwrap_or(self.sample_started_at);
        if requested_at.saturating_duration_since(idle_since) > PAUSE_MIN {
            *self = Self::at_step(self.step, requested_at);
        }
        // A long piece may end after several short ones that began later, and then covers the gaps between them.
        let mut start = requested_at.max(self.sample_started_at);
        while let Some(overlapped) = self.busy.pop_if(|period| period.end >= start) {
            start = start.min(overlapped.start);
        }
        self.busy.push(start..now);
        self.pieces += 1;
        let elapsed = now.saturating_duration_since(self.sample_started_at);
        if self.pieces >= SAMPLE_PIECES && elapsed >= SAMPLE_TIME {
            let periods = self.busy.iter();
            let busy_time: Duration = periods.map(|period| period.end - period.start).sum();
            let load = busy_time.as_secs_f64() / elapsed.as_secs_f64();
            *self = Self::at_step(self.step_for(load), now);
        }
    }

    /// Returns the next step: one step higher if the load allows that, or else as far down as the load requires.
    fn step_for(&self, load: f64) -> usize {
        let load_at = |step: usize| load * LEVELS[step].1 / LEVELS[self.step].1;
        let harder = self.step + 1;
        if harder < LEVELS.len() && load_at(harder) < LOAD_TO_RISE {
            return harder;
        }
        let mut easier = (0..=self.step).rev();
        easier.find(|step| load_at(*step) < LOAD_MAX).unwrap_or(0)
    }
}

/// Compresses a piece. Each thread keeps one compressor, because creating one costs as much as a small piece.
pub(super) fn compress(piece: &[u8], level: i32) -> io::Result<Vec<u8>> {
    thread_local!(static COMPRESSOR: RefCell<Compressor<'static>> = RefCell::default());
    COMPRESSOR.with_borrow_mut(|compressor| {
        compressor.set_compression_level(level)?;
        compressor.compress(piece)
    })
}

/// Lists the zstd levels, each with the relative time that reading and compressing take at it. Levels below 1 would
/// send up to 50 % more bytes, which also slows down other machines that use the same network link.
const LEVELS: [(i32, f64); 3] = [(1, 1.0), (3, 1.4), (6, 3.5)];
const LOAD_MAX: f64 = 0.9;
/// The level rises only if the load stays below this. The gap to [`LOAD_MAX`] keeps the level from alternating.
const LOAD_TO_RISE: f64 = 0.75;
const SAMPLE_PIECES: u32 = 8;
const SAMPLE_TIME: Duration = Duration::from_millis(250);
/// A longer gap between pieces means that the member was idle, not that its link is slow, so the sample restarts.
const PAUSE_MIN: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the level after 200 pieces. Each takes the link `link_ms`, and at level 1 the processor `work_ms`.
    fn level_after(
        tuner: &mut ZstdLevelTuner,
        now: &mut Instant,
        link_ms: f64,
        work_ms: f64,
    ) -> i32 {
        for _ in 0..200 {
            let work = Duration::from_secs_f64(work_ms * LEVELS[tuner.step].1 / 1e3);
            tuner.record_piece(*now, *now + work);
            *now += work.max(Duration::from_secs_f64(link_ms / 1e3));
        }
        tuner.level()
    }

    #[test]
    fn a_slow_link_gets_a_high_level_and_a_fast_one_a_low_level() {
        let mut now = Instant::now();
        let mut tuner = ZstdLevelTuner::new(now);
        assert_eq!(level_after(&mut tuner, &mut now, 70.0, 2.6), 6);
        assert_eq!(level_after(&mut tuner, &mut now, 10.0, 2.6), 3);
        assert_eq!(level_after(&mut tuner, &mut now, 1.0, 2.6), 1);
    }

    #[test]
    fn the_level_rises_while_the_link_remains_the_limit() {
        let mut now = Instant::now();
        let mut tuner = ZstdLevelTuner::new(now);
        assert_eq!(level_after(&mut tuner, &mut now, 5.0, 2.5), 3);
    }

    #[test]
    fn a_busy_sharer_does_not_compress_harder() {
        let mut now = Instant::now();
        let mut tuner = ZstdLevelTuner::new(now);
        assert_eq!(level_after(&mut tuner, &mut now, 1.5, 60.0), 1);
    }

    #[test]
    fn bursts_with_time_between_them_do_not_lower_the_level() {
        let mut now = Instant::now();
        let mut tuner = ZstdLevelTuner::at_step(1, now);
        for _ in 0..20 {
            for position in 1..=16 {
                tuner.record_piece(now, now + Duration::from_millis(3) * position);
            }
            now += Duration::from_millis(100);
        }
        assert_eq!(tuner.level(), 3);
    }

    #[test]
    fn short_pieces_that_overtake_long_ones_do_not_hide_a_high_load() {
        let mut now = Instant::now();
        let mut tuner = ZstdLevelTuner::at_step(2, now);
        let millis = Duration::from_millis;
        for _ in 0..100 {
            tuner.record_piece(now + millis(8), now + millis(9));
            tuner.record_piece(now, now + millis(10));
            now += millis(10);
        }
        assert_eq!(tuner.level(), 1);
    }

    #[test]
    fn a_pause_does_not_count_as_a_slow_link() {
        let mut now = Instant::now();
        let mut tuner = ZstdLevelTuner::at_step(0, now);
        for _ in 0..50 {
            tuner.record_piece(now, now + Duration::from_millis(2));
            now += Duration::from_secs(60);
        }
        assert_eq!(tuner.level(), 1);
    }
}
