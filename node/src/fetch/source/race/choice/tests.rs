//! Tests the choice between the members and a public cache, with simulated downloads at given rates.

use super::HolderDistance::{Far, Near};
use super::RaceSide::{Members, PublicCache};
use super::*;

#[test]
fn each_situation_has_its_sides() {
    let new = ChoiceInputs::default();
    let mut speed_test = new;
    speed_test.ranking.is_in_speed_test = true;
    let mut outrun = new;
    outrun.ranking.leader = PublicCache;
    outrun.ranking.rates = PerSide([1.0, 5.0]);
    let paused = ChoiceInputs {
        spares_members: true,
        ..speed_test
    };
    let failed = |sides, rest| ChoiceInputs {
        is_absent: PerSide(sides),
        is_waiting: PerSide(sides),
        ..rest
    };
    let retried = |rest| ChoiceInputs {
        is_waiting: PerSide([false; 2]),
        ..failed([false, true], rest)
    };
    let left = |bytes: [u64; 2]| ChoiceInputs {
        bytes_left: PerSide(bytes.map(Some)),
        ..outrun
    };
    for (name, inputs, expected) in [
        ("nothing is measured", new, &[Members][..]),
        ("a speed test", speed_test, &[Members, PublicCache]),
        ("the public cache was faster", outrun, &[PublicCache]),
        ("the members have half", left([50, 100]), &[PublicCache]),
        (
            "they are nearly done",
            left([10, 100]),
            &[Members, PublicCache],
        ),
        ("a closed lid", failed([true, false], new), &[PublicCache]),
        ("no internet", failed([false, true], outrun), &[Members]),
        (
            "the leader may be back",
            retried(outrun),
            &[Members, PublicCache],
        ),
        ("the loser is not needed", retried(new), &[Members]),
        ("a paused holder", paused, &[PublicCache]),
        (
            "only that is left",
            failed([false, true], paused),
            &[Members],
        ),
        ("both have failed", failed([true, true], speed_test), &[]),
    ] {
        let mut sides = RaceSide::BOTH.to_vec();
        sides.retain(|side| should_fetch(*side, &inputs));
        assert_eq!(sides, expected, "{name}");
    }
}

/// An endless download that feeds a speed meter in steps of 10 ms.
struct SimulatedDownload {
    meter: SpeedMeter,
    now: Instant,
    /// The NAR bytes for each byte that the members transfer.
    ratio: u64,
    is_awaited: bool,
    /// The number of steps for which the public cache still sends nothing.
    handshake: u32,
    is_side_absent: bool,
    /// The number of neighbours that download from the members too.
    others: u32,
    /// The number of neighbours that began before this node.
    ahead: u32,
}

impl SimulatedDownload {
    fn new(distance: HolderDistance) -> Self {
        let now = Instant::now();
        Self {
            meter: SpeedMeter::new(distance, now),
            now,
            ratio: 2,
            is_awaited: true,
            handshake: 0,
            is_side_absent: false,
            others: 0,
            ahead: 0,
        }
    }

    /// Runs with the `rates` of members and public cache, in MB/s. Returns the public cache's share of the bytes.
    fn run(&mut self, seconds: u32, rates: [u64; 2]) -> f64 {
        let mut all = ProgressTotals::default();
        for _ in 0..seconds * 100 {
            let inputs = ChoiceInputs {
                ranking: self.meter.ranking(self.now),
                ..ChoiceInputs::default()
            };
            let mut nar_bytes = PerSide::from_fn(|side| {
                u64::from(should_fetch(side, &inputs)) * PerSide(rates)[side] * 10_000
            });
            if nar_bytes[PublicCache] > 0 && self.handshake > 0 {
                self.handshake -= 1;
                nar_bytes[PublicCache] = 0;
            }
            let sample = ProgressSample {
                since: self.now,
                until: self.now + Duration::from_millis(10),
                nar_bytes,
                wire_bytes: nar_bytes[Members] / self.ratio,
                is_awaited: self.is_awaited,
                is_side_absent: self.is_side_absent,
            };
            self.now = sample.until;
            self.meter.add(&sample);
            if self.meter.needs_queue_position() {
                self.meter.set_queue_position(SpeedTestPosition {
                    others: self.others,
                    ahead: self.ahead,
                });
            }
            all.add(Duration::ZERO, &sample);
        }
        all.nar_bytes[PublicCache] as f64 / all.nar_bytes.0.iter().sum::<u64>() as f64
    }

    fn leader(&self) -> RaceSide {
        self.meter.ranking(self.now).leader
    }
}

#[test]
fn the_faster_side_sends_nearly_everything_and_a_tie_goes_by_distance() {
    for (distance, rates, public_caches_share) in [
        (Near, [2, 10], 1.0),
        (Near, [40, 200], 1.0),
        (Near, [30, 10], 0.0),
        (Near, [9, 10], 0.0),
        (Near, [1, 0], 0.0),
        (Far, [11, 10], 1.0),
        (Far, [20, 10], 0.0),
        (Far, [0, 1], 1.0),
    ] {
        let share = SimulatedDownload::new(distance).run(120, rates);
        assert!(
            (share - public_caches_share).abs() < 0.05,
            "{distance:?} {rates:?}: {share}"
        );
    }
}

#[test]
fn neighbours_stay_with_near_members_unless_their_sum_is_slower_than_the_line() {
    for (distance, others, rates, public_caches_share) in [
        (Near, 9, [2, 5], 0.0),
        (Near, 1, [2, 5], 0.0),
        (Near, 0, [2, 5], 1.0),
        (Near, 9, [1, 50], 1.0),
        (Near, 9, [0, 5], 1.0),
        (Far, 9, [2, 5], 1.0),
    ] {
        let mut fetch = SimulatedDownload {
            others,
            ..SimulatedDownload::new(distance)
        };
        let share = fetch.run(120, rates);
        assert!(
            (share - public_caches_share).abs() < 0.1,
            "{distance:?} {others} {rates:?}: {share}"
        );
    }
}

#[test]
fn queued_nodes_try_the_public_cache_in_turn() {
    let third = || SimulatedDownload {
        others: 9,
        ahead: 2,
        ..SimulatedDownload::new(Near)
    };
    let mut fetch = third();
    assert_eq!(fetch.run(9, [1, 50]), 0.0);
    fetch.run(3, [1, 50]);
    assert_eq!(fetch.leader(), PublicCache);

    let mut promoted = third();
    assert_eq!(promoted.run(1, [1, 50]), 0.0);
    promoted.ahead = 0;
    promoted.run(2, [1, 50]);
    assert_eq!(promoted.leader(), PublicCache);
}

#[test]
fn a_node_is_in_the_queue_only_while_near_members_deliver() {
    assert!(!SimulatedDownload::new(Far).meter.needs_queue_position());
    let mut gone = SimulatedDownload::new(Near);
    gone.run(2, [1, 50]);
    gone.others = 9;
    gone.run(1, [1, 50]);
    assert_eq!(gone.meter.queue_len, 1);
}

#[test]
fn a_late_queue_position_ends_a_speed_test_that_is_out_of_turn() {
    let mut fetch = SimulatedDownload::new(Near);
    fetch.run(1, [0, 0]);
    assert!(fetch.meter.ranking(fetch.now).is_in_speed_test);
    fetch.meter.set_queue_position(SpeedTestPosition {
        others: 9,
        ahead: 2,
    });
    assert!(!fetch.meter.ranking(fetch.now).is_in_speed_test);
    assert_eq!(fetch.leader(), Members);
}

#[test]
fn the_public_cache_is_not_tried_while_there_is_little_to_gain() {
    assert_eq!(SimulatedDownload::new(Near).run(60, [200, 400]), 0.0);
    let mut ahead = SimulatedDownload {
        is_awaited: false,
        ..SimulatedDownload::new(Near)
    };
    assert_eq!(ahead.run(60, [1, 10]), 0.0);
    let mut rebuild = SimulatedDownload {
        ratio: 100,
        ..SimulatedDownload::new(Far)
    };
    assert_eq!(rebuild.run(2, [10, 50]), 0.0);
    rebuild.run(2, [10, 50]);
    assert_eq!(rebuild.leader(), PublicCache);
}

#[test]
fn a_handshake_does_not_count_against_the_public_cache() {
    let mut fetch = SimulatedDownload {
        handshake: 60,
        ..SimulatedDownload::new(Near)
    };
    fetch.run(2, [10, 20]);
    assert_eq!(fetch.leader(), PublicCache);
}

#[test]
fn the_lead_changes_with_the_rates_and_is_forgotten_after_a_pause() {
    let mut fetch = SimulatedDownload::new(Near);
    for (seconds, rates, leader) in [
        (2, [30, 10], Members),
        (1, [0, 10], PublicCache),
        (1, [10, 0], Members),
        (10, [10, 30], PublicCache),
    ] {
        fetch.run(seconds, rates);
        assert_eq!(fetch.leader(), leader, "{rates:?}");
    }
    fetch.now += 2 * REMEMBERED_FOR;
    assert_eq!(fetch.leader(), Members);
}

#[test]
fn the_members_are_tried_again_when_the_public_cache_slows_down_to_their_old_rate() {
    let mut fetch = SimulatedDownload::new(Near);
    assert!(fetch.run(3, [1, 10]) > 0.9);
    assert!(fetch.run(3, [10, 1]) < 0.2);
}

#[test]
fn a_side_that_was_measured_during_a_dip_is_soon_measured_again() {
    let mut fetch = SimulatedDownload::new(Near);
    fetch.run(4, [2, 1]);
    assert_eq!(fetch.leader(), Members);
    fetch.run(4, [2, 10]);
    assert_eq!(fetch.leader(), PublicCache);
}

#[test]
fn a_speed_test_stays_open_while_a_side_is_absent() {
    for (outage, after, leader) in [([1, 0], [1, 10], PublicCache), ([0, 3], [30, 3], Members)] {
        let mut fetch = SimulatedDownload {
            is_side_absent: true,
            ..SimulatedDownload::new(Near)
        };
        fetch.run(20, outage);
        assert!(fetch.meter.ranking(fetch.now).is_in_speed_test);
        fetch.is_side_absent = false;
        fetch.run(1, after);
        assert!(!fetch.meter.ranking(fetch.now).is_in_speed_test);
        assert_eq!(fetch.leader(), leader, "{outage:?}");
    }
}

#[test]
fn a_public_cache_that_sent_nothing_in_a_speed_test_is_soon_tried_again() {
    let mut fetch = SimulatedDownload::new(Near);
    fetch.run(4, [1, 0]);
    fetch.run(4, [1, 10]);
    assert_eq!(fetch.leader(), PublicCache);
}
