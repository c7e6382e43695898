//! Tests how a replica catches up with its peers' logs over a link of 256 kbit/s.

use attic_p2p::log::MemoryLog;

use super::{ReplicaNetwork, log_bytes};
use crate::cluster::{del, node, path_hash};

/// Bytes a second.
const RATE: u64 = 32_000;

/// Three members with a cache.
fn office() -> ReplicaNetwork {
    let mut world = ReplicaNetwork::new(3, 0, 1);
    world.publish(1, vec![world.cluster.config(1)]);
    world.run(5_000);
    world
}

fn slow_down(world: &mut ReplicaNetwork) {
    world.run(60_000);
    world.rates.extend([1, 2, 3].map(|number| (number, RATE)));
    world.bytes_on_wire = 0;
}

/// A fourth node needs at most 1.15 of the logs' bytes, and of their time on the line.
#[track_caller]
fn check_catching_up(mut world: ReplicaNetwork) {
    slow_down(&mut world);
    let allowed = log_bytes(&world, 1) * 115 / 100;
    world.boot(4, MemoryLog::default());
    for _ in 0..allowed as u64 / RATE {
        world.run(1_000);
        if world.nodes[&4].has_caught_up() {
            break;
        }
    }
    world.assert_converged();
    let used = world.bytes_on_wire;
    assert!(used <= allowed, "{used} of {allowed} bytes");
}

#[test]
fn long_segments_after_short_ones_are_fetched_once() {
    let mut world = office();
    for number in 0..200 {
        world.publish(1, vec![world.path(10_000 + number)]);
        world.run(300);
    }
    world.publish_paths(3_000, |number| number);
    check_catching_up(world);
}

#[test]
fn a_compacted_log_is_fetched_once() {
    let mut world = office();
    world.publish_paths(9_000, |number| number % 1_500);
    assert!(world.nodes[&1].directory().first_needed_seq(node(1)) > 100);
    check_catching_up(world);
}

#[test]
fn logs_that_wait_for_each_other_are_fetched_once() {
    let mut world = office();
    for round in 0..8 {
        let author = 1 + round as u8 % 2;
        let paths = (0..400).map(|number| world.path(400 * round + number));
        world.publish(author, paths.collect());
        world.run(2_000);
        let last = path_hash(400 * round + 399);
        let dots = world.nodes[&author]
            .directory()
            .live_dots(world.cluster.cache(), last);
        world.publish(3 - author, vec![del(dots)]);
    }
    check_catching_up(world);
}

#[test]
fn a_slow_peer_is_left_for_a_fast_one() {
    for fast in 1..=3 {
        let mut world = office();
        world.publish_paths(3_000, |number| number);
        slow_down(&mut world);
        world.rates.remove(&fast);
        world.boot(4, MemoryLog::default());
        world.run(12_000);
        world.assert_converged();
    }
}

#[test]
fn a_node_does_not_write_while_its_own_log_arrives() {
    let mut world = office();
    world.publish_paths(4_000, |number| number);
    slow_down(&mut world);
    world.stop(1);
    world.boot(1, MemoryLog::default());
    world.publish(1, vec![world.path(10_000)]);
    world.run(120_000);
    assert!(world.knows(2, 10_000) && !world.nodes[&1].is_retired());
}

#[test]
fn newcomers_neither_catch_up_nor_write_by_meeting_each_other() {
    let mut world = office();
    let [log, ..] = [1, 2, 3].map(|number| world.stop(number));
    world.newcomers.extend([4, 5]);
    world.boot(4, MemoryLog::default());
    world.boot(5, MemoryLog::default());
    world.run(120_000);
    assert!(
        world
            .nodes
            .values()
            .all(|node| node.is_starting() && !node.has_caught_up())
    );
    world.boot(1, log);
    world.run(5_000);
    assert!(
        world
            .nodes
            .values()
            .all(|node| !node.is_starting() && node.has_caught_up())
    );
}
