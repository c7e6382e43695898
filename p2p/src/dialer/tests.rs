//! Tests when the dialer dials, backs off and forgets addresses.

use libp2p::multiaddr::Protocol;

use super::*;
use crate::identity::Identity;
use crate::member_list::ListedMember;
use crate::multiaddr::ADDRESS_LEN_MAX;

mod large;

fn node(seed: u8) -> NodeId {
    Identity::from_seed([seed; 32]).node_id()
}

fn at(port: u16) -> Multiaddr {
    format!("/ip4/10.0.0.1/tcp/{port}").parse().unwrap()
}

fn named(port: u16, node: NodeId) -> Multiaddr {
    at(port).with(Protocol::P2p(node.peer_id().unwrap()))
}

fn dialer() -> (Dialer, Instant) {
    (Dialer::new(node(0), 7), Instant::now())
}

/// A dialer with an address for each of the nodes 1 to `count`.
fn knowing(count: u8, origin: AddressOrigin) -> (Dialer, Instant) {
    let (mut dialer, now) = dialer();
    for seed in 1..=count {
        dialer.add(now, &named(1, node(seed)), origin);
    }
    (dialer, now)
}

fn having_lost(count: u8) -> (Dialer, Instant) {
    let (mut dialer, now) = knowing(count, AddressOrigin::Remembered);
    for seed in 1..=count {
        dialer.on_connected(now, node(seed), None);
        dialer.on_disconnected(now, node(seed));
    }
    (dialer, now)
}

/// Fails every dial that is due within `time`. Returns their number.
fn fail_for(dialer: &mut Dialer, start: Instant, time: Duration) -> usize {
    let mut count = 0;
    let mut wake = Some(start);
    while let Some(now) = wake.filter(|wake| *wake <= start + time) {
        let dials = dialer.take_due_dials(now, usize::MAX);
        for dial in &dials {
            dialer.on_dial_failed(now, &dial.target);
        }
        count += dials.len();
        if dials.is_empty() {
            wake = dialer.next_due_after(now);
        }
    }
    count
}

#[test]
fn a_configured_address_is_dialed_at_once_and_not_twice() {
    let (mut dialer, now) = knowing(1, AddressOrigin::Configured);
    dialer.add(now, &named(2, node(1)), AddressOrigin::Configured);
    let due = dialer.take_due_dials(now, 10);
    assert_eq!(due.len(), 1);
    assert_eq!(due[0].target, DialTarget::Node(node(1)));
    assert_eq!(due[0].addresses, [at(1), at(2)]);
    assert_eq!(dialer.take_due_dials(now, 10), []);
    assert_eq!(dialer.next_due_after(now), None);
}

#[test]
fn pauses_grow_and_are_bounded() {
    let (mut dialer, now) = knowing(1, AddressOrigin::Configured);
    let first_minute = fail_for(&mut dialer, now, Duration::from_secs(60));
    assert!((4..=8).contains(&first_minute), "{first_minute}");
    let day = Duration::from_hours(24);
    let count = fail_for(&mut dialer, now, day);
    // Every 150 to 450 seconds.
    assert!((192..=600).contains(&count), "{count}");
}

#[test]
fn refused_dial_is_not_retried_within_half_a_minute() {
    let (mut dialer, now) = knowing(1, AddressOrigin::Configured);
    let due = dialer.take_due_dials(now, 1);
    dialer.on_dial_refused(now, &due[0].target);
    assert!(dialer.next_due_after(now).unwrap() >= now + BACKOFF_REFUSED / 2);
    dialer.add(now, &named(2, node(1)), AddressOrigin::Discovered);
    assert!(dialer.next_due_after(now).unwrap() >= now + BACKOFF_REFUSED / 2);
}

#[test]
fn a_lost_peer_is_dialed_again_within_a_second() {
    let (mut dialer, now) = dialer();
    dialer.add(now, &at(1), AddressOrigin::Configured);
    let due = dialer.take_due_dials(now, 1);
    dialer.on_connected(now, node(1), Some(&due[0].target));
    assert_eq!(dialer.next_due_after(now), None);
    dialer.on_disconnected(now, node(1));
    assert!(dialer.next_due_after(now).unwrap() <= now + Duration::from_secs(1));
}

/// After a ten-minute partition, peers are retried within seconds, or immediately once one returns.
#[test]
fn lost_peers_are_found_soon_after_a_partition_heals() {
    let (mut dialer, now) = having_lost(4);
    // A node that was never connected.
    dialer.add(now, &named(1, node(5)), AddressOrigin::Remembered);
    fail_for(&mut dialer, now, Duration::from_mins(10));
    let corrected = now + Duration::from_mins(10);
    for seed in 1..=4 {
        let entry = &dialer.targets[&DialTarget::Node(node(seed))];
        assert!(entry.next_dial().unwrap() <= corrected + BACKOFF_LOST_MAX.mul_f64(1.5));
    }
    dialer.on_connected(corrected, node(1), None);
    assert_eq!(dialer.take_due_dials(corrected + JITTER_MAX, 100).len(), 4);
}

#[test]
fn a_node_that_refuses_is_not_tried_again_because_another_one_is_back() {
    let (mut dialer, now) = having_lost(2);
    let second = now + Duration::from_secs(1);
    let due = dialer.take_due_dials(second, 10);
    assert_eq!(due.len(), 2);
    dialer.on_dial_refused(second, &DialTarget::Node(node(2)));
    dialer.on_dial_failed(second, &DialTarget::Node(node(1)));
    let mut at = second;
    for _ in 0..FAILURES_LOST {
        at += Duration::from_secs(10);
        for dial in dialer.take_due_dials(at, 10) {
            dialer.on_dial_failed(at, &dial.target);
        }
    }
    dialer.on_connected(at, node(1), None);
    assert!(dialer.next_due_after(now).unwrap() >= second + BACKOFF_REFUSED / 2);
}

#[test]
fn a_changed_network_makes_everybody_due() {
    let (mut dialer, now) = knowing(8, AddressOrigin::Configured);
    fail_for(&mut dialer, now, Duration::from_hours(1));
    let later = now + Duration::from_hours(1);
    dialer.on_network_changed(later);
    assert_eq!(dialer.take_due_dials(later + JITTER_MAX, 100).len(), 8);
}

#[test]
fn of_two_nodes_that_discover_each_other_one_waits() {
    let now = Instant::now();
    let first = |me: u8, other: u8| {
        let mut dialer = Dialer::new(node(me), 7);
        dialer.add(now, &named(1, node(other)), AddressOrigin::Discovered);
        dialer.next_due_after(now).unwrap() - now
    };
    let one = first(1, 2);
    let two = first(2, 1);
    assert!(one.min(two) < JITTER_MAX);
    assert!(one.max(two) >= TIE_BREAK_DELAY);
}

#[test]
fn invalid_addresses_are_ignored() {
    let (mut dialer, now) = dialer();
    for text in [
        "/ip4/10.0.0.1",
        "/ip4/0.0.0.0/tcp/1",
        "/ip6/::/tcp/1",
        "/ip4/10.0.0.1/tcp/0",
        "/ip4/10.0.0.1/udp/1/quic-v1",
        "/ip4/224.0.0.1/tcp/1",
        "/ip4/10.0.0.1/tcp/1/tcp/2",
        "/dns4/host",
        "/p2p/QmYyQSo1c1Ym7orWxLYvCrM2EmxFTANf8wXmmE7DWjhx5N",
    ] {
        dialer.add(now, &text.parse().unwrap(), AddressOrigin::Configured);
    }
    dialer.add(now, &named(1, node(0)), AddressOrigin::Configured);
    let long = format!("/dns4/{}/tcp/1", "a".repeat(ADDRESS_LEN_MAX));
    dialer.add(now, &long.parse().unwrap(), AddressOrigin::Configured);
    assert_eq!(dialer.known_addresses().count(), 0);
}

#[test]
fn discovery_does_not_evict_configured_or_new_targets() {
    let (mut dialer, now) = knowing(1, AddressOrigin::Configured);
    for port in 1..=2 * u16::try_from(TARGETS_MAX).unwrap() {
        dialer.add(now, &at(port), AddressOrigin::Discovered);
    }
    assert_eq!(dialer.targets.len(), TARGETS_MAX);
    assert!(dialer.targets.contains_key(&DialTarget::Node(node(1))));
    for port in 1..=100 {
        dialer.add(now, &named(port, node(1)), AddressOrigin::Remembered);
    }
    assert_eq!(
        dialer.targets[&DialTarget::Node(node(1))].addresses.len(),
        ADDRESSES_MAX
    );
}

#[test]
fn known_addresses_round_trip() {
    let (mut dialer, now) = knowing(1, AddressOrigin::Configured);
    dialer.add(now, &named(2, node(2)), AddressOrigin::Remembered);
    dialer.add(now, &at(3), AddressOrigin::Configured);
    let mut again = Dialer::new(node(0), 7);
    for (address, origin) in dialer.known_addresses() {
        again.add(now, &address, origin);
    }
    assert!(again.known_addresses().eq(dialer.known_addresses()));
}

#[test]
fn attempts_at_a_time_are_bounded() {
    let (mut dialer, now) = dialer();
    for port in 1..=100 {
        dialer.add(now, &at(port), AddressOrigin::Configured);
    }
    assert_eq!(dialer.take_due_dials(now, 3).len(), 3);
    assert_eq!(dialer.take_due_dials(now, 100).len(), DIALS_MAX - 3);
    assert_eq!(dialer.take_due_dials(now, 100).len(), 0);
}

/// Fake node announcements must not cause a flood of dials.
#[test]
fn discovered_nodes_are_dialed_a_few_at_a_time() {
    let (mut dialer, now) = dialer();
    for number in 0..200u32 {
        let mut seed = [9; 32];
        seed[..4].copy_from_slice(&number.to_be_bytes());
        let peer = Identity::from_seed(seed).peer_id();
        let address = format!("/ip4/10.1.2.3/tcp/7746/p2p/{peer}");
        dialer.add(now, &address.parse().unwrap(), AddressOrigin::Discovered);
    }
    let mut dialed = |after: u64| {
        let now = now + Duration::from_secs(after);
        let mut count = 0;
        loop {
            let due = dialer.take_due_dials(now, usize::MAX);
            count += due.len();
            if due.is_empty() {
                return count;
            }
            for dial in &due {
                dialer.on_dial_refused(now, &dial.target);
            }
        }
    };
    let at_once = dialed(1);
    assert!((32..=43).contains(&at_once), "{at_once}");
    let later = dialed(3);
    assert!((10..=21).contains(&later), "{later}");
    assert!(dialed(30) >= 100, "all in time");
}

#[test]
fn made_up_nodes_delay_others_by_a_minute_at_most() {
    let (mut dialer, now) = dialer();
    let turns = (0..100_000).map(|_| dialer.next_unverified_slot(now));
    assert!(turns.max() <= Some(now + Duration::from_secs(60)));
}

#[test]
fn reported_address_evicts_no_other() {
    let (mut dialer, now) = dialer();
    for port in 1..=ADDRESSES_MAX as u16 {
        dialer.add(now, &named(port, node(1)), AddressOrigin::Remembered);
    }
    let known = dialer.targets[&DialTarget::Node(node(1))]
        .addresses
        .to_vec();
    dialer.add(now, &named(99, node(1)), AddressOrigin::Reported);
    assert_eq!(dialer.targets[&DialTarget::Node(node(1))].addresses, known);
}

#[test]
fn reported_node_is_dialed() {
    let (mut dialer, now) = knowing(1, AddressOrigin::Reported);
    let due = dialer.take_due_dials(now + TIE_BREAK_DELAY + JITTER_MAX, 10);
    assert_eq!(due.len(), 1);
    assert_eq!(due[0].target, DialTarget::Node(node(1)));
    assert_eq!(due[0].addresses, [at(1)]);
}

#[test]
fn all_were_tried_once_each_is_connected_or_has_failed() {
    let (mut dialer, now) = dialer();
    assert!(dialer.has_tried_all(now), "there is nobody");
    for seed in 1..=3 {
        dialer.add(now, &named(1, node(seed)), AddressOrigin::Configured);
    }
    assert_eq!(dialer.take_due_dials(now, 10).len(), 3);
    dialer.on_connected(now, node(1), None);
    dialer.on_dial_failed(now, &DialTarget::Node(node(2)));
    assert!(!dialer.has_tried_all(now));
    dialer.on_dial_refused(now, &DialTarget::Node(node(3)));
    assert!(dialer.has_tried_all(now));
    // A network change does not reset `was_tried`.
    dialer.on_network_changed(now);
    assert!(dialer.has_tried_all(now));
}

#[test]
fn silent_private_addresses_do_not_block_a_public_one() {
    let (mut dialer, now) = knowing(40, AddressOrigin::Configured);
    assert_eq!(dialer.take_due_dials(now, 100).len(), DIALS_MAX);
    dialer.add(
        now,
        &"/ip4/192.0.2.1/tcp/1".parse().unwrap(),
        AddressOrigin::Configured,
    );
    assert_eq!(dialer.take_due_dials(now, 100).len(), 1);
}

#[test]
fn a_relayed_peer_is_dialed_about_once_a_minute() {
    let (mut dialer, now) = knowing(1, AddressOrigin::Remembered);
    dialer.set_relayed(node(1), true);
    let dials = fail_for(&mut dialer, now, Duration::from_hours(1));
    assert!((50..80).contains(&dials), "{dials}");
}

/// Node 1, and these CI jobs.
fn with_jobs(jobs: impl IntoIterator<Item = u8>) -> Arc<MemberList> {
    let mut members = BTreeMap::from([(node(1), ListedMember::default())]);
    for seed in jobs {
        members.entry(node(seed)).or_default().is_temporary = true;
    }
    Arc::new(MemberList {
        members,
        is_complete: true,
        ..MemberList::default()
    })
}

fn known_nodes(dialer: &Dialer) -> Vec<NodeId> {
    dialer.targets.keys().filter_map(DialTarget::node).collect()
}

#[test]
fn finished_jobs_are_forgotten_and_do_not_delay_a_lost_member() {
    let (mut dialer, now) = having_lost(255);
    dialer.set_members(with_jobs(2..=255));
    dialer.set_members(with_jobs([]));
    assert_eq!(known_nodes(&dialer), [node(1)]);
    assert!(fail_for(&mut dialer, now, BACKOFF_LOST_MAX * 150) >= 100);
}

#[test]
fn a_killed_job_and_a_stranger_are_given_up_within_a_minute() {
    let (mut dialer, now) = having_lost(3);
    dialer.set_members(with_jobs([2]));
    fail_for(&mut dialer, now, Duration::from_secs(60));
    dialer.forget_failed(|_| false);
    assert_eq!(known_nodes(&dialer), [node(1)]);
}

#[test]
fn a_node_that_has_not_caught_up_gives_nobody_up() {
    let (mut dialer, now) = having_lost(3);
    fail_for(&mut dialer, now, Duration::from_secs(60));
    dialer.forget_failed(|_| false);
    assert_eq!(known_nodes(&dialer).len(), 3);
}

#[test]
fn a_configured_address_outlasts_its_member() {
    let (mut dialer, now) = knowing(2, AddressOrigin::Configured);
    dialer.set_members(with_jobs([2]));
    dialer.set_members(with_jobs([]));
    fail_for(&mut dialer, now, Duration::from_secs(60));
    dialer.forget_failed(|_| false);
    assert_eq!(known_nodes(&dialer).len(), 2);
}
