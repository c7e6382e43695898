//! Measures ages reliably across changes of the system clock, so that a jump does not make stored paths expire early.
//!
//! Stored data has wall-clock timestamps. A board without a battery reports 1970 until the network sets its clock, and
//! a bad time server can report any year. The store therefore compares the clock with uptime, which cannot be set, and
//! records each *span* between two jumps. Time spent powered off does not count, as only the clock could measure it.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::MutexGuard;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use crate::atomic_file::{self, DEFAULT_MODE};
use crate::lock::Mutex;

/// The history of the clock since the store was made.
pub(crate) struct ClockTimeline {
    file: PathBuf,
    boot: String,
    state: Mutex<ClockHistoryState>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ClockHistoryState {
    /// The boot id that `uptime` belongs to.
    boot: String,
    /// Uptime in seconds when `passed` was recorded.
    uptime: u64,
    /// Seconds known to have elapsed since the store was created.
    passed: u64,
    spans: SteadyClockSpans,
}

/// Intervals without a clock jump, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct SteadyClockSpans(Vec<SteadyClockSpan>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SteadyClockSpan {
    begun: ClockSample,
    /// Whether any stored timestamp comes from this span.
    is_used: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ClockSample {
    /// The wall-clock time, in seconds since 1970.
    shown: u64,
    /// Seconds known to have elapsed since the store was created, as measured by uptime.
    passed: u64,
}

impl ClockTimeline {
    /// Loads the history saved in the store directory `dir`.
    ///
    /// If the file is missing, the clock is assumed to have been correct so far. If it is damaged, all data is new.
    pub(super) fn open(dir: &Path) -> Self {
        let file = dir.join("timeline");
        let state = match fs::read_to_string(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => ClockHistoryState::default(),
            text => text.ok().and_then(|text| decode(&text)).unwrap_or_else(|| {
                tracing::warn!(file = %file.display(), "timeline file is damaged: retention periods begin again");
                ClockHistoryState::unknown()
            }),
        };
        let timeline = Self {
            file,
            boot: boot_id().unwrap_or_default(),
            state: Mutex::new(state),
        };
        timeline.check();
        timeline
    }

    /// Records that data is being stored with the current timestamp, so that the current span must be remembered.
    pub(crate) fn mark_used(&self) {
        let (mut state, now) = self.observe_clock();
        if state.spans.mark_used() {
            self.write(&mut state, now);
        }
    }

    /// Records any clock jump since the last check. Jumps are detected only by checking.
    pub(crate) fn check(&self) {
        drop(self.observe_clock());
    }

    /// The latest wall-clock time, in seconds since 1970, that is certainly at least `period` ago.
    pub(crate) fn time_before(&self, period: Duration) -> u64 {
        let (state, now) = self.observe_clock();
        state.spans.time_before(now, period)
    }

    pub(crate) fn has_jumped_within(&self, period: Duration) -> bool {
        let (state, now) = self.observe_clock();
        state.spans.has_jumped_within(now, period)
    }

    /// Persists the elapsed time. Time still unsaved at shutdown does not count.
    pub(crate) fn save(&self) {
        let (mut state, now) = self.observe_clock();
        self.write(&mut state, now);
    }

    /// Samples the clock and the elapsed time, and saves the history after a jump or when a save is due.
    fn observe_clock(&self) -> (MutexGuard<'_, ClockHistoryState>, ClockSample) {
        let mut state = self.state.lock();
        let now = ClockSample {
            shown: now(),
            passed: state.passed_at(&self.boot, uptime()),
        };
        let is_due = now.passed >= state.passed.saturating_add(SAVE_INTERVAL_SECONDS);
        if state.spans.observe(now) || is_due {
            self.write(&mut state, now);
        }
        (state, now)
    }

    fn write(&self, state: &mut ClockHistoryState, now: ClockSample) {
        state.boot.clone_from(&self.boot);
        state.uptime = uptime();
        state.passed = now.passed;
        if let Err(error) = atomic_file::replace(&self.file, encode(state), DEFAULT_MODE) {
            tracing::debug!(%error, "cannot save the clock timeline");
        }
    }
}

impl ClockHistoryState {
    /// A state in which all stored data counts as new: its only span began in 1970, so any timestamp may be recent.
    fn unknown() -> Self {
        let begun = ClockSample {
            shown: 0,
            passed: 0,
        };
        let is_used = true;
        Self {
            spans: SteadyClockSpans(vec![SteadyClockSpan { begun, is_used }]),
            ..Self::default()
        }
    }

    /// Seconds known to have elapsed, given the current boot id and uptime. After a reboot, the whole uptime is added.
    fn passed_at(&self, boot: &str, uptime: u64) -> u64 {
        let since = if self.boot == boot {
            uptime.saturating_sub(self.uptime)
        } else if self.boot.is_empty() {
            // Nothing is written yet.
            0
        } else {
            uptime
        };
        self.passed.saturating_add(since)
    }
}

impl SteadyClockSpans {
    /// Starts a new span if the clock jumped, and returns whether it did.
    fn observe(&mut self, now: ClockSample) -> bool {
        let is_steady = |span: &SteadyClockSpan| {
            let expected = span.begun.shown + (now.passed - span.begun.passed);
            expected.abs_diff(now.shown) <= DRIFT_MAX
        };
        if self.0.last().is_some_and(is_steady) {
            return false;
        }
        // No timestamp refers to an unused span, so it is dropped. The clock may then be back on the span before it.
        self.0.pop_if(|span| !span.is_used);
        if self.0.last().is_some_and(is_steady) {
            return true;
        }
        if self.0.len() == SPANS_MAX {
            self.0.remove(0);
        }
        self.0.push(SteadyClockSpan {
            begun: now,
            is_used: false,
        });
        true
    }

    /// Marks the current span as used. Returns `true` if it was unused.
    fn mark_used(&mut self) -> bool {
        let current = self.0.last_mut();
        current.is_some_and(|span| !std::mem::replace(&mut span.is_used, true))
    }

    /// The latest wall-clock time before which no stored timestamp is younger than `period`. That is the lowest time
    /// that the clock has shown within the period.
    fn time_before(&self, now: ClockSample, period: Duration) -> u64 {
        let signed = |seconds: u64| i64::try_from(seconds).unwrap_or(i64::MAX);
        let period = signed(period.as_secs());
        // `then` is the period's start in elapsed time. `steady` is what the clock showed then if it has not jumped.
        let then = signed(now.passed).saturating_sub(period);
        let steady = signed(now.shown).saturating_sub(period);
        // Each span that overlaps the period contributes the earliest time that its clock showed within the period.
        let ended = self.0.windows(2).enumerate().filter_map(|(number, pair)| {
            let since = then.saturating_sub(signed(pair[0].begun.passed));
            // The first span is extended backwards, on the assumption that the clock did not jump before it.
            let since = if number == 0 { since } else { since.max(0) };
            let is_young = signed(pair[1].begun.passed) > then;
            is_young.then(|| signed(pair[0].begun.shown).saturating_add(since))
        });
        let begun = self.0.last().map(|span| span.begun);
        let begun_within = begun.filter(|begun| signed(begun.passed) > then);
        let current = begun_within.map(|begun| signed(begun.shown));
        let time = ended.chain(current).fold(steady, i64::min);
        u64::try_from(time).unwrap_or(0)
    }

    fn has_jumped_within(&self, now: ClockSample, period: Duration) -> bool {
        let is_late = |span: &SteadyClockSpan| now.passed - span.begun.passed < period.as_secs();
        self.0.len() > 1 && self.0.last().is_some_and(is_late)
    }
}

/// Wall-clock seconds since 1970. The clock may jump, so compare with `time_before` to decide that something is old.
pub(crate) fn now() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_secs())
}

/// Seconds since boot, including suspend. Cannot be set.
fn uptime() -> u64 {
    #[cfg(target_os = "linux")]
    let clock = ClockId::Boottime;
    // On macOS this one goes on during sleep.
    #[cfg(not(target_os = "linux"))]
    let clock = ClockId::Monotonic;
    u64::try_from(clock_gettime(clock).tv_sec).unwrap_or(0)
}

fn boot_id() -> Option<String> {
    if cfg!(target_os = "macos") {
        let output = Command::new("/usr/sbin/sysctl")
            .args(["-n", "kern.bootsessionuuid"])
            .output();
        return String::from_utf8(output.ok()?.stdout).ok();
    }
    fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()
}

fn encode(state: &ClockHistoryState) -> String {
    let text = serde_json::to_string(state).expect("plain data");
    format!("{:016x} {text}\n", XxHash3_64::oneshot(text.as_bytes()))
}

fn decode(text: &str) -> Option<ClockHistoryState> {
    let (check, text) = text.trim_end().split_once(' ')?;
    let is_intact = check == format!("{:016x}", XxHash3_64::oneshot(text.as_bytes()));
    is_intact.then(|| serde_json::from_str(text).ok()).flatten()
}

/// Seconds of drift that do not count as a jump.
const DRIFT_MAX: u64 = 2;
/// Maximum spans kept: enough for years of nightly shutdowns.
const SPANS_MAX: usize = 1024;
/// Seconds between saves of the elapsed time.
const SAVE_INTERVAL_SECONDS: u64 = 60 * 60;

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 24 * 60 * 60;
    const NOW: u64 = 20_000 * DAY;

    /// A simulated clock and its history.
    struct SimulatedClock {
        spans: SteadyClockSpans,
        now: ClockSample,
    }

    impl SimulatedClock {
        fn new(shown: u64) -> SimulatedClock {
            let now = ClockSample { shown, passed: 0 };
            let mut spans = SteadyClockSpans::default();
            spans.observe(now);
            SimulatedClock { spans, now }
        }

        fn pass(mut self, seconds: u64) -> SimulatedClock {
            self.now.passed += seconds;
            self.now.shown += seconds;
            self.spans.observe(self.now);
            self
        }

        fn jump(mut self, shown: u64) -> SimulatedClock {
            self.now.shown = shown;
            self.spans.observe(self.now);
            self
        }

        fn store(mut self) -> SimulatedClock {
            self.spans.mark_used();
            self
        }

        fn days_back(&self, days: u64) -> u64 {
            let period = Duration::from_secs(days * DAY);
            self.spans.time_before(self.now, period)
        }
    }

    #[test]
    fn a_steady_clock_is_trusted() {
        let clock = SimulatedClock::new(NOW).store().pass(5 * DAY);
        for days in [0, 1, 5, 30, 20_005] {
            assert_eq!(clock.days_back(days), NOW + 5 * DAY - days * DAY);
        }
        assert_eq!(clock.days_back(30_000), 0);
        assert!(!clock.spans.has_jumped_within(clock.now, Duration::MAX));
    }

    #[test]
    fn a_clock_that_is_set_after_a_start_in_the_past_makes_nothing_old() {
        let clock = SimulatedClock::new(100).store().pass(60).jump(NOW).store();
        assert!(clock.days_back(30) < 100);
        let clock = clock.pass(29 * DAY);
        assert!(clock.days_back(30) < 100, "it is 29 days old");
        let clock = clock.pass(2 * DAY);
        assert_eq!(clock.days_back(30), NOW + DAY);
    }

    #[test]
    fn a_clock_that_is_ahead_for_a_moment_makes_nothing_old() {
        let ahead = SimulatedClock::new(NOW)
            .store()
            .pass(3)
            .jump(NOW + 40 * DAY);
        assert!(ahead.days_back(30) < NOW);
        let back = ahead.store().pass(3).jump(NOW + 6);
        assert!(back.days_back(30) < NOW);
        assert!(
            back.spans
                .has_jumped_within(back.now, Duration::from_secs(9))
        );
        let later = back.pass(31 * DAY);
        assert_eq!(later.days_back(30), NOW + 6 + DAY);
    }

    /// The clock starts in 1970 on each boot, and nothing is stored until it is set.
    #[test]
    fn a_board_without_a_battery_keeps_nothing_for_ever() {
        let mut clock = SimulatedClock::new(NOW).store();
        for week in 1..10 {
            clock = clock.pass(7 * DAY).jump(0).pass(20);
            clock = clock.jump(NOW + week * 7 * DAY + 60).store();
        }
        let expected = clock.now.shown - 30 * DAY;
        assert!((expected - 600..=expected).contains(&clock.days_back(30)));
    }

    #[test]
    fn time_for_which_the_machine_was_off_does_not_count() {
        let clock = SimulatedClock::new(NOW)
            .store()
            .pass(DAY)
            .jump(NOW + 50 * DAY);
        assert!(clock.days_back(2) < NOW);
        let clock = clock.pass(2 * DAY);
        assert_eq!(clock.days_back(2), NOW + 50 * DAY);
    }

    #[test]
    fn jumps_are_known_after_a_restart_and_a_damaged_file_makes_nothing_old() {
        let dir = tempfile::tempdir().expect("a folder");
        let timeline = ClockTimeline::open(dir.path());
        let mut state = timeline.state.lock();
        let passed = state.passed;
        let begun = ClockSample { shown: 7, passed };
        let is_used = true;
        state.spans.0.insert(0, SteadyClockSpan { begun, is_used });
        drop(state);
        timeline.save();
        let period = Duration::from_secs(DAY);
        assert_eq!(ClockTimeline::open(dir.path()).time_before(period), 0);

        let fresh = tempfile::tempdir().expect("a folder");
        let before = ClockTimeline::open(fresh.path()).time_before(period);
        assert!(before.abs_diff(now() - DAY) <= DRIFT_MAX);
        fs::write(fresh.path().join("timeline"), "0 {}").expect("writes");
        assert_eq!(ClockTimeline::open(fresh.path()).time_before(period), 0);
    }
}
