//! Chooses which side of a race fetches a NAR: the members, or the public cache that has signed the path. This module
//! is pure: time is an argument.
//!
//! One side is the *leader* and fetches all NARs. At first that is the members. Once clients have waited for a moment,
//! both sides fetch in a short *speed test*, and the side that yields more NAR bytes leads. Rates are compared only
//! within a speed test, where both sides have the same NARs and the same line. A side that fails or is silent counts as
//! *absent*, not as slow, and the speed test stays open until it is back.
//!
//! Near members (on the local network) may be slow only because many neighbours fetch from them. These neighbours would
//! share the Internet line to the public cache too. So they form a *queue* and take turns with their speed tests, and
//! the public cache's rate is divided by the length of that queue.
//!
//! Members may send deltas. These pay off if few transferred bytes yield many NAR bytes.
//!
//! **Limits**: a speed test costs a few megabytes, and a new leader starts the current NAR again. The sides are
//! compared by their total rate, so a few large new packages can move a whole mass rebuild to the external cache.
//! Neighbours leave a slow member one by one, so the last of ten can take nearly twice as long as without a node.

use std::ops::{Index, IndexMut};
use std::time::{Duration, Instant};

use crate::cluster::exchange::speed_test_queue::SpeedTestPosition;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum RaceSide {
    #[default]
    Members,
    /// An upstream or a public cache that has signed the path.
    PublicCache,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ChoiceInputs {
    pub(super) ranking: SpeedRanking,
    /// Whether all members that have the NAR are paused or away, so that they are used only if the public cache fails.
    pub(super) spares_members: bool,
    /// Whether a side is out of reach, or has failed and sent nothing since.
    pub(super) is_absent: PerSide<bool>,
    /// Whether a side has failed, and must not be tried again now.
    pub(super) is_waiting: PerSide<bool>,
    /// The bytes that a side has yet to fetch, if it is fetching the NAR.
    pub(super) bytes_left: PerSide<Option<u64>>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SpeedRanking {
    pub(super) leader: RaceSide,
    pub(super) is_in_speed_test: bool,
    /// The rates in the last speed test, in NAR bytes per second.
    pub(super) rates: PerSide<f64>,
}

/// Returns whether `side` should be fetching the one NAR that `inputs` describe.
pub(super) fn should_fetch(side: RaceSide, inputs: &ChoiceInputs) -> bool {
    let ChoiceInputs {
        ranking,
        bytes_left,
        ..
    } = inputs;
    let other = side.other();
    if inputs.is_waiting[side] {
        return false;
    }
    if inputs.is_absent[other] {
        return true;
    }
    if inputs.spares_members {
        return side == RaceSide::PublicCache;
    }
    if ranking.is_in_speed_test || side == ranking.leader {
        return true;
    }
    // A new leader starts the NAR anew, so the slower side goes on if its time left (bytes / rate) is still shorter.
    match (bytes_left[side], bytes_left[other]) {
        (Some(own), Some(leaders)) => {
            (own as f64) * ranking.rates[other] < (leaders as f64) * ranking.rates[side]
        }
        (None, _) | (_, None) => false,
    }
}

/// Whether the nearest member that has a NAR is on the local network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum HolderDistance {
    Near,
    Far,
}

/// The bytes that each side has delivered for one NAR between two moments.
#[derive(Clone, Copy)]
pub(super) struct ProgressSample {
    pub(super) since: Instant,
    pub(super) until: Instant,
    pub(super) nar_bytes: PerSide<u64>,
    /// The members' bytes as they were transferred: compressed, or as deltas.
    pub(super) wire_bytes: u64,
    /// Whether a client was waiting for bytes. Outside a speed test, only such time counts.
    pub(super) is_awaited: bool,
    pub(super) is_side_absent: bool,
}

/// Compares one public cache with the members at one distance. All races between them add their samples to it.
pub(super) struct SpeedMeter {
    distance: HolderDistance,
    ranking: SpeedRanking,
    /// The totals of the running speed test, or else of the latest period of waiting by clients.
    window: ProgressTotals,
    /// The totals of all windows since the last speed test.
    total: ProgressTotals,
    /// The length of a window between speed tests: that of the last test, times `queue_len`. A member serves its
    /// queue in turns, and a shorter window would mistake the pause between two for a stall.
    window_len: Option<Duration>,
    /// The time between the last speed test and the next, unless the leader slows down before that.
    test_interval: Duration,
    /// How long the side that does not lead has taken to its first byte in this speed test.
    warm_up: Duration,
    /// Whether that warm-up is over, so that the rates are being measured.
    is_warm: bool,
    /// The number of nodes that fetch publicly signed paths from the members, including this one.
    queue_len: u32,
    /// The number of nodes in the queue that began before this one.
    nodes_ahead: u32,
    /// The end of the time that is already counted. Samples overlap, and each moment must count once.
    counted_until: Instant,
    sampled_at: Instant,
}

#[derive(Clone, Copy, Default)]
struct ProgressTotals {
    time: Duration,
    nar_bytes: PerSide<u64>,
    wire_bytes: u64,
}

impl SpeedMeter {
    pub(super) fn new(distance: HolderDistance, now: Instant) -> Self {
        Self {
            distance,
            ranking: SpeedRanking::default(),
            window: ProgressTotals::default(),
            total: ProgressTotals::default(),
            window_len: None,
            test_interval: Duration::MAX,
            warm_up: Duration::ZERO,
            is_warm: false,
            queue_len: 1,
            nodes_ahead: 0,
            counted_until: now,
            sampled_at: now,
        }
    }

    pub(super) fn ranking(&self, now: Instant) -> SpeedRanking {
        if self.is_stale(now) {
            SpeedRanking::default()
        } else {
            self.ranking
        }
    }

    /// Old measurements expire, because the next closure may be a mass rebuild, and a laptop may have moved.
    fn is_stale(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.sampled_at) > REMEMBERED_FOR
    }

    /// Counts a sample. It advances the running speed test, or else may end a window, after which a test may begin.
    pub(super) fn add(&mut self, sample: &ProgressSample) {
        if self.is_stale(sample.until) {
            *self = Self::new(self.distance, sample.until);
        }
        self.sampled_at = sample.until;
        if self.ranking.is_in_speed_test && sample.is_side_absent {
            return;
        }
        let mut time = Duration::ZERO;
        if sample.is_awaited || self.ranking.is_in_speed_test {
            let since = sample.since.max(self.counted_until);
            time = sample.until.saturating_duration_since(since);
            self.counted_until = self.counted_until.max(sample.until);
        }
        self.window.add(time, sample);
        self.total.add(time, sample);
        if self.ranking.is_in_speed_test {
            self.advance_speed_test();
        } else if self.window.time >= self.window_len.unwrap_or(FIRST_TEST_DELAY) {
            self.ranking.is_in_speed_test = self.needs_speed_test();
            self.is_warm = false;
            self.window = ProgressTotals::default();
        }
    }

    /// Returns whether this node belongs in the queue, which is while it fetches from near members.
    pub(super) fn needs_queue_position(&self) -> bool {
        let uses_members =
            self.ranking.leader == RaceSide::Members || self.ranking.is_in_speed_test;
        self.distance == HolderDistance::Near && uses_members
    }

    pub(super) fn set_queue_position(&mut self, position: SpeedTestPosition) {
        self.queue_len = position.others.saturating_add(1).min(QUEUE_LEN_MAX);
        self.nodes_ahead = position.ahead.min(self.queue_len - 1);
        // A busy member may reply only after the speed test has begun.
        if self.ranking.is_in_speed_test && self.is_awaiting_turn() {
            self.ranking.is_in_speed_test = false;
            self.window = ProgressTotals::default();
        }
    }

    /// Returns whether earlier nodes test first. When one switches to the public cache, the next moves up the queue.
    fn is_awaiting_turn(&self) -> bool {
        self.ranking.leader == RaceSide::Members && self.total.time < TURN * self.nodes_ahead
    }

    fn needs_speed_test(&self) -> bool {
        let SpeedRanking { leader, rates, .. } = self.ranking;
        let rate = self.window.rate(leader);
        let is_ample = leader == RaceSide::Members && rate >= RATE_AMPLE;
        if is_ample || self.is_awaiting_turn() {
            return false;
        }
        if self.window_len.is_none() {
            // If deltas pay off, the test is delayed, because it may transfer more than the entire closure does.
            let deltas_pay =
                self.total.nar_bytes[RaceSide::Members] > DELTA_YIELD * self.total.wire_bytes;
            return !deltas_pay || self.total.time >= FIRST_TEST_DELAY_WITH_DELTAS;
        }
        // If the public cache has slowed a lot, the network may have changed, and the members' rate may be outdated.
        let has_public_cache_slowed =
            leader == RaceSide::PublicCache && 4.0 * rate <= rates[leader];
        has_public_cache_slowed
            || 2.0 * rate <= rates[leader.other()]
            || self.total.time >= self.test_interval
    }

    /// Waits for the first bytes of the side that does not lead, then measures both, and finally chooses the leader.
    fn advance_speed_test(&mut self) {
        let time = self.window.time;
        let nar_bytes = self.window.nar_bytes;
        if !self.is_warm {
            // The time for handshakes says nothing about the rate, so it is not counted.
            if nar_bytes[self.ranking.leader.other()] > 0 || time >= WARM_UP_MAX {
                self.is_warm = true;
                self.warm_up = time;
                self.window = ProgressTotals::default();
            }
            return;
        }
        // The test lasts at least as long as the handshakes did, because TCP's slow start takes about that long.
        let has_enough = nar_bytes.0.iter().any(|len| *len >= SPEED_TEST_LEN);
        if has_enough && time >= SPEED_TEST_TIME_MIN.max(self.warm_up) {
            self.choose_leader();
        }
    }

    fn choose_leader(&mut self) {
        let mut rates = PerSide::from_fn(|side| self.window.rate(side));
        if self.queue_len > 1 {
            rates[RaceSide::PublicCache] /= f64::from(self.queue_len);
            // If many nodes share the members, a speed test may fall between two parts, so the overall rate counts too.
            rates[RaceSide::Members] =
                rates[RaceSide::Members].max(self.total.rate(RaceSide::Members));
        }
        // Near members win a tie, as they save Internet traffic. Far members lose it, as they use two sites' lines.
        let favourite = match self.distance {
            HolderDistance::Near => RaceSide::Members,
            HolderDistance::Far => RaceSide::PublicCache,
        };
        let is_outrun = rates[favourite.other()] > rates[favourite] * MARGIN;
        let leader = if is_outrun {
            favourite.other()
        } else {
            favourite
        };
        // The loser may have been measured during a dip. So a new result is soon tested again, and the interval doubles
        // with each confirmation. A test in which the loser sent nothing is no confirmation.
        let is_confirmed = self.window_len.is_some()
            && leader == self.ranking.leader
            && rates[leader.other()] > 0.0;
        let interval = if self.distance == HolderDistance::Far && leader == RaceSide::PublicCache {
            // Far members share the line with the public cache, so a test slows it down and rarely pays.
            Duration::MAX
        } else if is_confirmed {
            2 * self.test_interval
        } else {
            TEST_INTERVAL_MIN * self.queue_len
        };
        let window_len = (self.window.time * self.queue_len).min(WINDOW_MAX);
        self.test_interval = interval.min(window_len * SPEED_TESTS_APART);
        self.window_len = Some(window_len.min(self.test_interval));
        self.ranking = SpeedRanking {
            leader,
            is_in_speed_test: false,
            rates,
        };
        self.window = ProgressTotals::default();
        self.total = ProgressTotals::default();
    }
}

impl ProgressTotals {
    fn add(&mut self, time: Duration, sample: &ProgressSample) {
        self.time += time;
        self.wire_bytes += sample.wire_bytes;
        for side in RaceSide::BOTH {
            self.nar_bytes[side] += sample.nar_bytes[side];
        }
    }

    fn rate(&self, side: RaceSide) -> f64 {
        self.nar_bytes[side] as f64 / self.time.as_secs_f64()
    }
}

impl RaceSide {
    pub(super) const BOTH: [RaceSide; 2] = [RaceSide::Members, RaceSide::PublicCache];

    pub(super) fn other(self) -> Self {
        match self {
            Self::Members => Self::PublicCache,
            Self::PublicCache => Self::Members,
        }
    }
}

/// One value for each side, in the order of [`RaceSide::BOTH`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PerSide<T>(pub(super) [T; 2]);

impl<T> PerSide<T> {
    pub(super) fn from_fn(value: impl FnMut(RaceSide) -> T) -> PerSide<T> {
        PerSide(RaceSide::BOTH.map(value))
    }
}

impl<T> Index<RaceSide> for PerSide<T> {
    type Output = T;

    fn index(&self, side: RaceSide) -> &T {
        &self.0[side as usize]
    }
}

impl<T> IndexMut<RaceSide> for PerSide<T> {
    fn index_mut(&mut self, side: RaceSide) -> &mut T {
        &mut self.0[side as usize]
    }
}

/// How long clients wait for the members before the first speed test.
const FIRST_TEST_DELAY: Duration = Duration::from_millis(300);
const FIRST_TEST_DELAY_WITH_DELTAS: Duration = Duration::from_secs(3);
/// Deltas pay off above this many NAR bytes for each transferred byte. xz yields about four.
const DELTA_YIELD: u64 = 24;
/// Members with this many NAR bytes per second need no speed test, because xz decodes no faster.
const RATE_AMPLE: f64 = 100e6;
/// One side must deliver this many bytes in a speed test, because parts of a NAR differ in how well they compress.
const SPEED_TEST_LEN: u64 = 2 << 20;
const SPEED_TEST_TIME_MIN: Duration = Duration::from_millis(300);
const WARM_UP_MAX: Duration = Duration::from_secs(1);
const WINDOW_MAX: Duration = Duration::from_secs(5);
/// While the leader keeps its pace, speed tests are at most this many times their own length apart.
const SPEED_TESTS_APART: u32 = 30;
const TEST_INTERVAL_MIN: Duration = Duration::from_secs(3);
/// A node waits this long for each node that is ahead in the queue. A speed test takes about a tenth of this.
const TURN: Duration = Duration::from_secs(5);
/// Limits what a member gains by reporting a wrong queue length.
const QUEUE_LEN_MAX: u32 = 32;
/// Rates within this factor are a tie.
const MARGIN: f64 = 1.3;
const REMEMBERED_FOR: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests;
