//! Tests of the scheduler that chooses the source for each chunk of a NAR.

use proptest::prelude::*;

use super::*;
use crate::peer_stats::BANNED_FOR;
use crate::progress::{LinkProgress, RATE_MIN, RATE_SPAN};

const CHUNK_LEN: u32 = 100_000;

fn node(number: u8) -> NodeId {
    NodeId::from_bytes([number; 32])
}

fn at(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// A download of `chunks` chunks, and its peer table.
fn fetch(chunks: usize, read_ahead: u64) -> (FetchScheduler, PeerTable) {
    let options = FetchOptions {
        me: node(200),
        nar: NarHash::from_bytes([1; 32]),
        layout: Arc::new(NarLayout::new(vec![CHUNK_LEN; chunks]).unwrap()),
        read_ahead,
        seed: 1,
    };
    (FetchScheduler::new(at(0), options), PeerTable::default())
}

fn source(number: u8, tier: SourceTier) -> FetchEvent {
    FetchEvent::SourceAnnounced {
        node: node(number),
        tier,
        have: HeldSections::Complete,
    }
}

/// The peer, id and chunks of each request.
fn requested(actions: &[FetchAction]) -> Vec<(NodeId, RequestId, Vec<u32>)> {
    let requested = actions.iter().filter_map(|action| match action {
        FetchAction::Request {
            node,
            request,
            ranges,
            ..
        } => {
            let chunks = ranges
                .iter()
                .flat_map(|range| range.first..range.first + range.count);
            Some((*node, *request, chunks.collect()))
        }
        _ => None,
    });
    requested.collect()
}

/// Answers every request at once until nothing is asked for; returns all chunks in order of asking.
fn answer_all(
    fetch: &mut FetchScheduler,
    peers: &mut PeerTable,
    mut actions: Vec<FetchAction>,
) -> Vec<u32> {
    let order = answer(fetch, peers, &mut actions);
    assert!(actions.contains(&FetchAction::Done), "{actions:?}");
    order
}

/// Like `answer_all`, for a download that need not complete. Appends the resulting actions.
fn answer(
    fetch: &mut FetchScheduler,
    peers: &mut PeerTable,
    actions: &mut Vec<FetchAction>,
) -> Vec<u32> {
    let mut order = Vec::new();
    let mut answered = 0;
    while let Some((node, request, chunks)) = requested(actions).into_iter().nth(answered) {
        answered += 1;
        for chunk in chunks {
            order.push(chunk);
            let event = FetchEvent::ChunkArrived {
                node,
                request,
                chunk,
                delta_len: None,
            };
            actions.extend(fetch.handle(at(1 + order.len() as u64), event, peers));
        }
    }
    order
}

#[test]
fn one_source_delivers_everything_once_and_the_window_first() {
    let (mut fetch, mut peers) = fetch(200, u64::MAX);
    let actions = fetch.handle(at(0), source(1, SourceTier::Lan), &mut peers);
    let mut order = answer_all(&mut fetch, &mut peers, actions);
    assert_eq!(order[..20], (0..20).collect::<Vec<_>>());
    order.sort_unstable();
    assert_eq!(order, (0..200).collect::<Vec<_>>());
    assert!(fetch.stored().is_full());
    assert_eq!(peers.snapshot(at(0), &node(1)).outstanding, 0);
}

#[test]
fn a_new_download_may_begin_while_another_keeps_the_peer_busy() {
    let (mut small, mut peers) = fetch(1, u64::MAX);
    small.handle(
        at(0),
        FetchEvent::Urgency(DownloadUrgency::Ahead),
        &mut peers,
    );
    peers.record_request(at(0), node(1), 100_000);
    peers.record_arrival(at(1), node(1), 100_000);
    let limit = peers.snapshot(at(1), &node(1)).in_flight_max;
    peers.record_request(at(1), node(1), limit);
    assert!(requested(&small.handle(at(1), source(1, SourceTier::Lan), &mut peers)).is_empty());
    peers.record_abandoned(node(1), 1);
    let actions = small.handle(at(2), FetchEvent::ReaderMoved { chunk: 0 }, &mut peers);
    assert_eq!(requested(&actions).len(), 1);
}

#[test]
fn nothing_beyond_the_read_ahead_is_requested() {
    let (mut fetch, mut peers) = fetch(200, 0);
    let mut actions = fetch.handle(at(0), source(1, SourceTier::Lan), &mut peers);
    let section = fetch.layout.chunks_of(0);
    let got = answer(&mut fetch, &mut peers, &mut actions);
    assert_eq!(got, section.clone().collect::<Vec<_>>());
    let event = FetchEvent::ReaderMoved { chunk: section.end };
    assert!(!requested(&fetch.handle(at(10), event, &mut peers)).is_empty());
}

#[test]
fn the_nearest_source_is_used() {
    let (mut fetch, mut peers) = fetch(200, u64::MAX);
    let have = HeldSections::Partial(SectionSet::empty(fetch.layout.sections()));
    let nothing_yet = FetchEvent::SourceAnnounced {
        node: node(3),
        tier: SourceTier::Origin,
        have,
    };
    fetch.handle(at(0), nothing_yet, &mut peers);
    fetch.handle(at(0), source(1, SourceTier::Lan), &mut peers);
    let later = fetch.handle(at(1), source(2, SourceTier::Wan), &mut peers);
    assert!(requested(&later).is_empty());
    // When the nearest source leaves, the next takes over.
    let gone = fetch.handle(at(2), FetchEvent::SourceGone { node: node(1) }, &mut peers);
    assert!(requested(&gone).iter().all(|(whom, ..)| *whom == node(2)));
    assert!(!requested(&gone).is_empty());
}

/// A download of one section, which a neighbour intends to fetch, and its far holder.
fn behind_an_intent() -> (FetchScheduler, PeerTable) {
    let (mut fetch, mut peers) = fetch(3, u64::MAX);
    let neighbour = FetchEvent::SourceAnnounced {
        node: node(1),
        tier: SourceTier::Lan,
        have: HeldSections::Partial(SectionSet::empty(1)),
    };
    for event in [neighbour, intent(), source(2, SourceTier::Site)] {
        assert!(requested(&fetch.handle(at(0), event, &mut peers)).is_empty());
    }
    (fetch, peers)
}

fn intent() -> FetchEvent {
    FetchEvent::Intent {
        node: node(1),
        sections: vec![0],
    }
}

#[test]
fn an_intent_is_waited_for_while_it_is_repeated_but_not_for_ever() {
    for (event, end) in [
        (FetchEvent::Tick, INTENT_LIFETIME),
        (intent(), intents::UNDELIVERED_MAX),
    ] {
        let (mut fetch, mut peers) = behind_an_intent();
        let asked_at = (100..100_000)
            .step_by(100)
            .map(at)
            .find(|now| !requested(&fetch.handle(*now, event.clone(), &mut peers)).is_empty());
        assert_eq!(asked_at, Some(end));
    }
}

#[test]
fn the_intent_of_a_neighbour_that_is_gone_is_taken_over_at_once() {
    let (mut fetch, mut peers) = behind_an_intent();
    let actions = fetch.handle(at(1), FetchEvent::SourceGone { node: node(1) }, &mut peers);
    assert_eq!(requested(&actions)[0].0, node(2));
    assert!(actions.contains(&FetchAction::Intent { sections: vec![0] }));
}

#[test]
fn an_intent_is_not_repeated_once_its_source_is_silent() {
    let (mut fetch, mut peers) = fetch(3, u64::MAX);
    fetch.handle(at(0), source(2, SourceTier::Site), &mut peers);
    assert_eq!(
        fetch.handle(at(500), FetchEvent::Tick, &mut peers),
        [FetchAction::Intent { sections: vec![0] }]
    );
    assert_eq!(
        fetch.handle(STALLED_AFTER, FetchEvent::Tick, &mut peers),
        []
    );
}

#[test]
fn a_request_becomes_an_intent_when_its_source_turns_out_to_be_crowded() {
    let (mut fetch, mut peers) = fetch(1, u64::MAX);
    assert_eq!(
        fetch
            .handle(at(0), source(2, SourceTier::Lan), &mut peers)
            .len(),
        1
    );
    assert_eq!(
        fetch.handle(at(1), source(2, SourceTier::Crowded), &mut peers),
        [FetchAction::Intent { sections: vec![0] }]
    );
}

#[test]
fn a_paused_source_is_used_when_the_other_has_stalled_and_not_when_it_is_late() {
    let (mut fetch, mut peers) = fetch(20, u64::MAX);
    fetch.handle(at(0), source(1, SourceTier::Wan), &mut peers);
    assert_eq!(
        fetch.handle(at(0), source(2, SourceTier::Paused), &mut peers),
        []
    );
    assert!(requested(&fetch.handle(at(900), FetchEvent::Tick, &mut peers)).is_empty());
    let actions = fetch.handle(STALLED_AFTER, FetchEvent::Tick, &mut peers);
    assert_eq!(requested(&actions)[0].0, node(2));
}

#[test]
fn a_wireless_source_replaces_a_stalled_wired_one_only_when_the_caller_promotes_it() {
    let (mut fetch, mut peers) = fetch(20, u64::MAX);
    fetch.handle(at(0), source(1, SourceTier::Lan), &mut peers);
    assert_eq!(
        fetch.handle(at(0), source(2, SourceTier::Wireless), &mut peers),
        []
    );
    assert!(requested(&fetch.handle(at(2900), FetchEvent::Tick, &mut peers)).is_empty());
    let mut actions = fetch.handle(at(3000), source(2, SourceTier::Lan), &mut peers);
    actions.extend(fetch.handle(at(3000), FetchEvent::Tick, &mut peers));
    assert_eq!(requested(&actions)[0].0, node(2));
}

#[test]
fn a_wireless_source_does_not_replace_a_stalled_wired_one() {
    let (mut fetch, mut peers) = fetch(1, u64::MAX);
    let mut actions = fetch.handle(at(0), source(1, SourceTier::Lan), &mut peers);
    fetch.sources.set_stalled_at(node(1), Some(at(0)));
    actions.extend(fetch.handle(at(0), source(2, SourceTier::Wireless), &mut peers));
    let (_, request, _) = requested(&actions)[0];
    let refusal = FetchEvent::Busy {
        node: node(1),
        request,
        retry: at(100),
    };
    assert_eq!(fetch.handle(at(1), refusal, &mut peers), []);
    let actions = fetch.handle(at(200), FetchEvent::Tick, &mut peers);
    assert_eq!(requested(&actions)[0].0, node(1));
}

#[test]
fn a_far_source_replaces_a_stalled_wired_one_although_a_wireless_one_is_nearer() {
    let (mut fetch, mut peers) = fetch(200, u64::MAX);
    fetch.handle(at(0), source(1, SourceTier::Lan), &mut peers);
    fetch.sources.set_stalled_at(node(1), Some(at(0)));
    fetch.handle(at(0), source(2, SourceTier::Wireless), &mut peers);
    let actions = fetch.handle(at(0), source(3, SourceTier::Site), &mut peers);
    assert_eq!(requested(&actions)[0].0, node(3));
}

#[test]
fn a_stalled_source_is_avoided_until_it_is_heard_again() {
    let (mut fetch, mut peers) = fetch(200, u64::MAX);
    fetch.handle(at(0), source(1, SourceTier::Lan), &mut peers);
    fetch.handle(at(0), source(2, SourceTier::Site), &mut peers);
    let actions = fetch.handle(STALLED_AFTER, FetchEvent::Tick, &mut peers);
    assert_eq!(requested(&actions)[0].0, node(2));
    fetch.handle(at(5000), FetchEvent::Tick, &mut peers);
    assert!(fetch.stalled_sources().any(|stalled| stalled == node(1)));
    let mut link = LinkProgress::default();
    link.record_reply_bytes(at(7050), 1);
    peers.observe_link(node(1), link);
    fetch.handle(at(7100), FetchEvent::Tick, &mut peers);
    assert!(fetch.stalled_sources().all(|stalled| stalled != node(1)));
}

#[test]
fn a_source_that_falls_behind_another_loses_its_requests() {
    let (mut fetch, mut peers) = fetch(1, u64::MAX);
    fetch.handle(at(0), source(1, SourceTier::Lan), &mut peers);
    assert_eq!(
        fetch.handle(at(1), source(2, SourceTier::Lan), &mut peers),
        []
    );
    let actions = fetch.handle(at(2), source(1, SourceTier::Site), &mut peers);
    assert_eq!(requested(&actions)[0].0, node(2));
}

#[test]
fn a_far_source_helps_a_near_one_that_is_slow() {
    let (mut fetch, mut peers) = fetch(200, u64::MAX);
    peers.record_request(at(0), node(1), 100_000);
    peers.record_arrival(at(1000), node(1), 100_000);
    fetch.handle(at(1000), source(1, SourceTier::Lan), &mut peers);
    let actions = fetch.handle(at(1000), source(2, SourceTier::Site), &mut peers);
    assert_eq!(requested(&actions)[0].0, node(2));
}

#[test]
fn a_bad_source_is_banned_once_and_never_used_again() {
    let (mut fetch, mut peers) = fetch(200, u64::MAX);
    fetch.handle(at(0), source(1, SourceTier::Lan), &mut peers);
    let bad = || FetchEvent::BadChunk { node: node(1) };
    let ban = FetchAction::Ban {
        node: node(1),
        time: BANNED_FOR,
    };
    assert!(fetch.handle(at(1), bad(), &mut peers).contains(&ban));
    assert!(!fetch.handle(at(2), bad(), &mut peers).contains(&ban));
    let again = fetch.handle(at(3), source(1, SourceTier::Lan), &mut peers);
    assert!(requested(&again).is_empty());
    assert_eq!(peers.snapshot(at(3), &node(1)).outstanding, 0);
}

#[test]
fn a_busy_source_is_retried_after_its_delay() {
    let (mut fetch, mut peers) = fetch(20, u64::MAX);
    let actions = fetch.handle(at(0), source(1, SourceTier::Lan), &mut peers);
    let (node, request, _) = requested(&actions).remove(0);
    let busy = FetchEvent::Busy {
        node,
        request,
        retry: at(100),
    };
    assert!(requested(&fetch.handle(at(1), busy, &mut peers)).is_empty());
    assert!(requested(&fetch.handle(at(60), FetchEvent::Tick, &mut peers)).is_empty());
    assert!(!requested(&fetch.handle(at(102), FetchEvent::Tick, &mut peers)).is_empty());
}

#[test]
fn a_download_without_sources_fails() {
    let (mut fetch, mut peers) = fetch(20, u64::MAX);
    for now in (0..10_000).step_by(100) {
        let actions = fetch.handle(at(now), FetchEvent::Tick, &mut peers);
        if actions.contains(&FetchAction::Failed(FetchError::NoSource)) {
            assert_eq!(at(now), NO_SOURCE_AFTER);
            return;
        }
    }
    panic!("never failed");
}

#[test]
fn the_only_source_gets_one_request_and_is_given_up_when_silent() {
    let (mut fetch, mut peers) = fetch(20, u64::MAX);
    fetch.handle(at(0), source(1, SourceTier::Lan), &mut peers);
    let mut requests = 0;
    for now in (0..60_000).step_by(20) {
        let actions = fetch.handle(at(now), FetchEvent::Tick, &mut peers);
        requests += requested(&actions).len();
        if actions.contains(&FetchAction::Failed(FetchError::NoProgress)) {
            assert_eq!(at(now), RATE_SPAN);
            assert_eq!(requests, 0);
            assert_eq!(peers.snapshot(at(now), &node(1)).outstanding, 0);
            return;
        }
    }
    panic!("never failed");
}

#[test]
fn a_queued_request_is_not_repeated_and_waits_while_its_link_keeps_the_lowest_rate() {
    for (rate, end) in [(RATE_MIN, WAIT_MAX), (RATE_MIN / 2, RATE_SPAN)] {
        let (mut fetch, mut peers) = fetch(20, u64::MAX);
        fetch.handle(at(0), source(1, SourceTier::Lan), &mut peers);
        fetch.handle(at(0), source(2, SourceTier::Lan), &mut peers);
        let mut link = LinkProgress::default();
        for now in (100..).step_by(100).map(at).take_while(|now| *now < end) {
            link.record_reply_bytes(now, rate / 10 + 1);
            peers.observe_link(node(1), link);
            peers.observe_link(node(2), link);
            assert_eq!(fetch.handle(now, FetchEvent::Tick, &mut peers), []);
        }
        let last = fetch.handle(end, FetchEvent::Tick, &mut peers).pop();
        assert_eq!(last, Some(FetchAction::Failed(FetchError::NoProgress)));
    }
}

#[test]
fn a_slow_request_to_the_bucket_is_not_cancelled() {
    let (mut fetch, mut peers) = fetch(20, u64::MAX);
    fetch.handle(at(0), source(1, SourceTier::Origin), &mut peers);
    let mut link = LinkProgress::default();
    for now in (100..60_000).step_by(100).map(at) {
        link.record_reply_bytes(now, RATE_MIN);
        peers.observe_link(node(1), link);
        assert_eq!(fetch.handle(now, FetchEvent::Tick, &mut peers), []);
    }
}

#[test]
fn a_slow_source_that_is_alive_is_left_for_a_fast_one() {
    let (mut fetch, mut peers) = fetch(20, u64::MAX);
    fetch.handle(at(0), source(1, SourceTier::Lan), &mut peers);
    let mut actions = fetch.handle(at(0), source(2, SourceTier::Lan), &mut peers);
    answer(&mut fetch, &mut peers, &mut actions);
    let mut link = LinkProgress::default();
    link.record_reply_bytes(at(200), 10_000);
    peers.observe_link(node(1), link);
    let actions = fetch.handle(at(200), FetchEvent::Tick, &mut peers);
    let (second, _, chunks) = requested(&actions).remove(0);
    assert_eq!((second, chunks), (node(2), vec![0]));
}

#[test]
fn capacity_at_a_peer_goes_to_clients_then_to_fetching_ahead_then_to_copies() {
    let mut peers = PeerTable::default();
    peers.record_request(at(0), node(1), 4 << 20);
    peers.record_arrival(at(10), node(1), 2 << 20);
    let mut fetches = Vec::from(
        [
            DownloadUrgency::Copy,
            DownloadUrgency::Ahead,
            DownloadUrgency::Replaceable,
            DownloadUrgency::Client,
        ]
        .map(|urgency| {
            let (mut fetch, _) = fetch(200, u64::MAX);
            fetch.handle(at(10), FetchEvent::Urgency(urgency), &mut peers);
            fetch.handle(at(10), source(1, SourceTier::Lan), &mut peers);
            fetch
        }),
    );
    peers.record_arrival(at(20), node(1), 2 << 20);
    while let Some(mut first) = fetches.pop() {
        let mut asks = |fetch: &mut FetchScheduler| {
            !requested(&fetch.handle(at(20), FetchEvent::ReaderMoved { chunk: 0 }, &mut peers))
                .is_empty()
        };
        assert!(!fetches.iter_mut().any(&mut asks));
        assert!(asks(&mut first), "{:?}", first.urgency());
        first.stop(&mut peers);
    }
}

#[test]
fn stored_chunks_are_not_requested() {
    let (mut fetch, mut peers) = fetch(20, u64::MAX);
    fetch.mark_stored(0..19);
    let actions = fetch.handle(at(0), source(1, SourceTier::Lan), &mut peers);
    assert_eq!(requested(&actions)[0].2, [19]);
    let actions = fetch.handle(at(1), FetchEvent::ChunkStored { chunk: 19 }, &mut peers);
    let cancels = |action: &FetchAction| matches!(action, FetchAction::Cancel { .. });
    assert!(actions.iter().any(cancels));
    assert_eq!(actions.last(), Some(&FetchAction::Done));
}

fn event() -> impl Strategy<Value = FetchEvent> {
    let who = || (0u8..5).prop_map(node);
    let request = || (0u32..40).prop_map(RequestId);
    let chunk = || 0u32..210;
    let have = prop_oneof![
        Just(HeldSections::Nothing),
        Just(HeldSections::Complete),
        (0u32..45).prop_map(|len| HeldSections::Partial(SectionSet::empty(len))),
        (0u32..45).prop_map(|len| HeldSections::Partial(SectionSet::full(len))),
    ];
    let tier = prop_oneof![
        Just(SourceTier::Lan),
        Just(SourceTier::Wan),
        Just(SourceTier::Origin),
        Just(SourceTier::Paused)
    ];
    prop_oneof![
        2 => (who(), tier, have).prop_map(|(node, tier, have)| FetchEvent::SourceAnnounced { node, tier, have }),
        1 => (who(), prop::collection::vec(0u32..50, 0..9))
            .prop_map(|(node, sections)| FetchEvent::SectionsGained { node, sections }),
        1 => (who(), prop::collection::vec(0u32..50, 0..9))
            .prop_map(|(node, sections)| FetchEvent::Intent { node, sections }),
        1 => who().prop_map(|node| FetchEvent::SourceGone { node }),
        9 => (who(), request(), chunk())
            .prop_map(|(node, request, chunk)| FetchEvent::ChunkArrived { node, request, chunk, delta_len: (chunk % 3 == 0).then_some(chunk) }),
        1 => chunk().prop_map(|chunk| FetchEvent::ChunkStored { chunk }),
        1 => who().prop_map(|node| FetchEvent::BadChunk { node }),
        1 => (who(), request(), 0u64..9_000)
            .prop_map(|(node, request, retry)| FetchEvent::Busy { node, request, retry: at(retry) }),
        1 => (who(), request(), prop::option::of(chunk()))
            .prop_map(|(node, request, chunk)| FetchEvent::NotFound { node, request, chunk }),
        1 => (who(), request()).prop_map(|(node, request)| FetchEvent::Error { node, request }),
        1 => chunk().prop_map(|chunk| FetchEvent::ReaderMoved { chunk }),
        3 => Just(FetchEvent::Tick),
    ]
}

proptest! {
    /// For any event sequence: no panic, no empty request, outstanding bytes add up, and an honest
    /// source still completes the download.
    #[test]
    fn no_sequence_of_events_breaks_the_scheduler(events in prop::collection::vec((event(), 0u64..400), 0..200)) {
        let (mut fetch, mut peers) = fetch(200, u64::MAX);
        let mut now = 0;
        for (event, later) in events {
            now += later;
            let actions = fetch.handle(at(now), event, &mut peers);
            for (_, _, chunks) in requested(&actions) {
                prop_assert!(!chunks.is_empty());
            }
            let mut in_flight = std::collections::BTreeMap::new();
            for request in fetch.requests.in_flight.values() {
                let bytes = request.chunks.len() as u64 * u64::from(CHUNK_LEN);
                *in_flight.entry(request.node).or_insert(0) += bytes;
            }
            for (node, source) in fetch.sources.iter() {
                prop_assert_eq!(source.in_flight, in_flight.remove(node).unwrap_or(0));
            }
            prop_assert!(in_flight.is_empty());
        }
        if fetch.is_finished {
            return Ok(());
        }
        for other in 0..5 {
            fetch.handle(at(now), FetchEvent::SourceGone { node: node(other) }, &mut peers);
        }
        prop_assert!(fetch.requests.is_empty());
        let actions = fetch.handle(at(now), source(9, SourceTier::Lan), &mut peers);
        if !fetch.is_finished {
            answer_all(&mut fetch, &mut peers, actions);
        }
    }
}
