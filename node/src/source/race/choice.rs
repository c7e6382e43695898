//! Chooses which side of a race fetches a NAR: the members, or the public cache that has signed the path. This module
//! is pure: time is an argument.
//!
//! One side is the *leader* and fetches all NARs. At first that is the members. Once clients have waited for a moment,
//! both sides fetch in a short *speed test*, and the side that yields more NAR bytes leads. Rates are compared only
//! within a speed test, where both sides have the same NARs and the same line. A side that fails or is silent counts as
//! *absent*, not as slow, and the speed test stays open until it is back.
//!
//! Near members may be slow only because many neighbours fetch from them. These neighbours would share the line to the
//! public cache too. So they form a *queue* and take turns with their speed tests, and the public cache's rate is
//! divided by the length of that queue.

use std::ops::{Index, IndexMut};
use std::time::{Duration, Instant};

use crate::exchange::crowd::CrowdPlace;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Side {
    #[default]
    Members,
    /// An upstream or a public cache that has signed the path.
    PublicCache,
}

/// The inputs from which [`should_fetch`] decides which sides fetch one NAR.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Situation {
    pub(super) standing: Standing,
    /// Whether all holders are paused or away.
    pub(super) spares_members: bool,
    /// Whether a side has failed, and has sent nothing since.
    pub(super) has_failed: PerSide<bool>,
    /// Whether such a side may be tried again now.
    pub(super) may_retry: PerSide<bool>,
    /// The bytes that a side has yet to fetch, if it is fetching the NAR.
    pub(super) left: PerSide<Option<u64>>,
}

/// The outcome of the measurements so far.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Standing {
    pub(super) leader: Side,
    pub(super) is_in_speed_test: bool,
    /// The rates in the last speed test, in NAR bytes per second.
    pub(super) rates: PerSide<f64>,
}

/// Returns whether `side` should fetch a NAR now.
pub(super) fn should_fetch(side: Side, situation: &Situation) -> bool {
    let Situation {
        standing,
        has_failed,
        left,
        ..
    } = situation;
    let other = side.other();
    if has_failed[other] {
        return !has_failed[side];
    }
    if has_failed[side] && !situation.may_retry[side] {
        return false;
    }
    if situation.spares_members {
        return side == Side::PublicCache;
    }
    if standing.is_in_speed_test || side == standing.leader {
        return true;
    }
    // The leader has to begin at the first byte, so the slower side may still finish sooner.
    match (left[side], left[other]) {
        (Some(own), Some(leaders)) => {
            (own as f64) * standing.rates[other] < (leaders as f64) * standing.rates[side]
        }
        (None, _) | (_, None) => false,
    }
}

/// Where the nearest holder of a NAR is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Distance {
    Near,
    Far,
}

/// The bytes that each side has delivered for one NAR between two moments.
#[derive(Clone, Copy)]
pub(super) struct Sample {
    pub(super) since: Instant,
    pub(super) until: Instant,
    pub(super) nar_bytes: PerSide<u64>,
    /// The members' bytes, as they were transferred.
    pub(super) wire_bytes: u64,
    pub(super) is_awaited: bool,
    /// Whether one of the sides was absent for this NAR.
    pub(super) lacks_side: bool,
}

/// Compares one public cache with the members at one distance. All races between them add their samples to it.
pub(super) struct Meter {
    distance: Distance,
    standing: Standing,
    /// The totals of the running speed test, or else of the latest period in which clients waited.
    window: Tally,
    /// The totals of all windows since the last speed test.
    total: Tally,
    /// The length of the last speed test, times `queue_len`. A shorter window would mistake a pause between two pieces
    /// for a stall.
    speed_test_time: Option<Duration>,
    /// How long the side that does not lead has taken to its first byte in this speed test.
    warm_up: Duration,
    is_warm: bool,
    /// The number of nodes that fetch publicly signed paths from the members, including this one.
    crowd: u32,
    /// The number of nodes in the queue that began before this one.
    ahead: u32,
    /// The time at which the queue position is to be queried next, or `None` while a query is running.
    count_due_at: Option<Instant>,
    /// The end of the time that is already counted. Samples overlap, and each moment must count once.
    counted_until: Instant,
    sampled_at: Instant,
}

#[derive(Clone, Copy, Default)]
struct Tally {
    time: Duration,
    nar_bytes: PerSide<u64>,
    wire_bytes: u64,
}

impl Meter {
    pub(super) fn new(distance: Distance, now: Instant) -> Meter {
        Meter {
            distance,
            standing: Standing::default(),
            window: Tally::default(),
            total: Tally::default(),
            speed_test_time: None,
            warm_up: Duration::ZERO,
            is_warm: false,
            crowd: 1,
            ahead: 0,
            count_due_at: Some(now),
            counted_until: now,
            sampled_at: now,
        }
    }

    pub(super) fn standing(&self, now: Instant) -> Standing {
        if self.is_stale(now) {
            Standing::default()
        } else {
            self.standing
        }
    }

    /// Old measurements expire, because the next closure may be a mass rebuild, and a laptop may have moved.
    fn is_stale(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.sampled_at) > REMEMBERED_FOR
    }

    pub(super) fn add(&mut self, sample: &Sample) {
        if self.is_stale(sample.until) {
            *self = Meter::new(self.distance, sample.until);
        }
        self.sampled_at = sample.until;
        if self.standing.is_in_speed_test && sample.lacks_side {
            return;
        }
        let mut time = Duration::ZERO;
        if sample.is_awaited || self.standing.is_in_speed_test {
            time = sample
                .until
                .saturating_duration_since(sample.since.max(self.counted_until));
            self.counted_until = self.counted_until.max(sample.until);
        }
        self.window.add(time, sample);
        self.total.add(time, sample);
        if self.standing.is_in_speed_test {
            self.advance_speed_test();
        } else if self.window.time >= self.speed_test_time.unwrap_or(self.patience()) {
            self.standing.is_in_speed_test = self.needs_speed_test();
            self.is_warm = false;
            self.window = Tally::default();
        }
    }

    /// Returns the wait before the first speed test. Far members use the site's line too, so they are waited for only
    /// to see whether their deltas pay off.
    fn patience(&self) -> Duration {
        if self.distance == Distance::Far && self.total.wire_bytes >= YIELD_KNOWN_LEN {
            PATIENCE / 2
        } else {
            PATIENCE
        }
    }

    /// Returns whether to query the queue now, which also joins it. If so, `set_queue_position` must follow.
    pub(super) fn begin_count(&mut self) -> bool {
        let uses_members = self.standing.leader == Side::Members || self.standing.is_in_speed_test;
        let is_due = self.count_due_at.is_some_and(|at| at <= self.sampled_at);
        let begins = self.distance == Distance::Near && uses_members && is_due;
        if begins {
            self.count_due_at = None;
        }
        begins
    }

    pub(super) fn set_crowd(&mut self, place: CrowdPlace) {
        self.count_due_at = Some(self.sampled_at + COUNT_EVERY);
        self.crowd = place.others.saturating_add(1).min(CROWD_MAX);
        self.ahead = place.ahead.min(self.crowd - 1);
        // A busy member may reply only after the speed test has begun.
        if self.standing.is_in_speed_test && self.awaits_turn() {
            self.standing.is_in_speed_test = false;
            self.window = Tally::default();
        }
    }

    /// Returns whether earlier nodes test first. When one switches to the public cache, the next moves up the queue.
    fn awaits_turn(&self) -> bool {
        self.standing.leader == Side::Members && self.total.time < TURN * self.ahead
    }

    fn needs_speed_test(&self) -> bool {
        let Standing { leader, rates, .. } = self.standing;
        let rate = self.window.rate(leader);
        let is_ample = leader == Side::Members && rate >= RATE_AMPLE;
        if is_ample || self.awaits_turn() {
            return false;
        }
        let Some(speed_test_time) = self.speed_test_time else {
            // A speed test would cost more bytes than a short mass rebuild does.
            let deltas_pay =
                self.total.nar_bytes[Side::Members] > DELTA_YIELD * self.total.wire_bytes;
            return !deltas_pay || self.total.time >= PATIENCE_WITH_DELTAS;
        };
        // The members may have finished each small NAR before the public cache was seen to be absent.
        let missed_speed_test =
            rates[Side::PublicCache] == 0.0 && self.total.time >= MISSED_SPEED_TEST_AGAIN;
        missed_speed_test
            || 2.0 * rate <= rates[leader.other()]
            || self.total.time >= speed_test_time * SPEED_TESTS_APART
    }

    fn advance_speed_test(&mut self) {
        let Tally {
            time, nar_bytes, ..
        } = self.window;
        if !self.is_warm {
            // The time for handshakes says nothing about the rate, so it is not counted.
            if nar_bytes[self.standing.leader.other()] > 0 || time >= WARM_UP_MAX {
                self.is_warm = true;
                self.warm_up = time;
                self.window = Tally::default();
            }
            return;
        }
        // TCP's slow start takes about as many round trips as the handshakes did.
        let has_enough = Side::BOTH
            .iter()
            .any(|side| nar_bytes[*side] >= SPEED_TEST_LEN);
        if has_enough && time >= SPEED_TEST_TIME_MIN.max(self.warm_up) {
            self.judge();
        }
    }

    fn judge(&mut self) {
        let mut rates = PerSide::from_fn(|side| self.window.rate(side));
        if self.crowd > 1 {
            rates[Side::PublicCache] /= f64::from(self.crowd);
            // If many nodes share the members, an entire speed test may fall between two pieces.
            rates[Side::Members] = rates[Side::Members].max(self.total.rate(Side::Members));
        }
        // Near members are preferred because they spare the site's line. Far members use it too, and their own as well.
        let favourite = match self.distance {
            Distance::Near => Side::Members,
            Distance::Far => Side::PublicCache,
        };
        let is_outrun = rates[favourite.other()] > rates[favourite] * MARGIN;
        self.standing = Standing {
            leader: if is_outrun {
                favourite.other()
            } else {
                favourite
            },
            is_in_speed_test: false,
            rates,
        };
        self.speed_test_time = Some((self.window.time * self.crowd).min(WINDOW_MAX));
        self.window = Tally::default();
        self.total = Tally::default();
    }
}

impl Tally {
    fn add(&mut self, time: Duration, sample: &Sample) {
        self.time += time;
        self.wire_bytes += sample.wire_bytes;
        for side in Side::BOTH {
            self.nar_bytes[side] += sample.nar_bytes[side];
        }
    }

    fn rate(&self, side: Side) -> f64 {
        self.nar_bytes[side] as f64 / self.time.as_secs_f64()
    }
}

impl Side {
    pub(super) const BOTH: [Side; 2] = [Side::Members, Side::PublicCache];

    pub(super) fn other(self) -> Side {
        match self {
            Side::Members => Side::PublicCache,
            Side::PublicCache => Side::Members,
        }
    }
}

/// One value for each side, in the order of [`RaceSide::BOTH`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PerSide<T>(pub(super) [T; 2]);

impl<T> PerSide<T> {
    pub(super) fn from_fn(value: impl FnMut(Side) -> T) -> PerSide<T> {
        PerSide(Side::BOTH.map(value))
    }
}

impl<T> Index<Side> for PerSide<T> {
    type Output = T;

    fn index(&self, side: Side) -> &T {
        &self.0[side as usize]
    }
}

impl<T> IndexMut<Side> for PerSide<T> {
    fn index_mut(&mut self, side: Side) -> &mut T {
        &mut self.0[side as usize]
    }
}

/// How long clients wait for the members before the first speed test.
const PATIENCE: Duration = Duration::from_millis(300);
const PATIENCE_WITH_DELTAS: Duration = Duration::from_secs(3);
/// Deltas pay off above this many NAR bytes for each transferred byte. xz yields about four.
const DELTA_YIELD: u64 = 24;
/// Fewer transferred bytes may all be of tiny paths, which never come as deltas.
const YIELD_KNOWN_LEN: u64 = 16 << 10;
/// Members with this many NAR bytes per second need no speed test, because xz decodes no faster.
const RATE_AMPLE: f64 = 100e6;
/// This is four pieces from a Nix store, which count only when they are complete.
const SPEED_TEST_LEN: u64 = 2 << 20;
const SPEED_TEST_TIME_MIN: Duration = Duration::from_millis(300);
const WARM_UP_MAX: Duration = Duration::from_secs(1);
const WINDOW_MAX: Duration = Duration::from_secs(5);
/// While the leader keeps its pace, speed tests are this many times their own length apart.
const SPEED_TESTS_APART: u32 = 30;
const MISSED_SPEED_TEST_AGAIN: Duration = Duration::from_secs(2);
/// The first speed test needs a queue position that is younger than [`FIRST_TEST_DELAY`].
const COUNT_EVERY: Duration = Duration::from_millis(200);
/// A node waits this long for each node that is ahead in the queue. A speed test takes about a tenth of this.
const TURN: Duration = Duration::from_secs(5);
/// Limits what a member gains by reporting a wrong queue length.
const CROWD_MAX: u32 = 32;
/// Rates within this factor are a tie.
const MARGIN: f64 = 1.3;
const REMEMBERED_FOR: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests;
