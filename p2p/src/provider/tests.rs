//! Tests of the state machine that serves chunks and manifests to peers.

use std::sync::Arc;

use attic_store::NarHash;
use attic_store::delta::BaseRegion;

use super::requester::{PART_LEN, READING_REMOTE_MAX};
use super::*;
use crate::ids::{CacheId, ManifestId};
use crate::wire::DeltaBaseName;
use crate::wire::{CREDIT_WINDOW, HeldSections, NarLayout, OTHERS_MAX, SectionSet};

const CHUNK_LEN: u32 = 100_000;
const BUSY: Frame = Frame::Busy {
    req: 1,
    retry: RETRY,
};

fn node(number: u8) -> NodeId {
    NodeId::from_bytes([number; 32])
}

fn object() -> ChunkedNarId {
    ChunkedNarId {
        nar: NarHash::from_bytes([1; 32]),
        manifest: ManifestId::from_bytes([2; 32]),
        cache: CacheId::from_bytes([3; 16]),
    }
}

fn query(req: u32) -> Frame {
    let object = object();
    Frame::HaveQuery { req, object }
}

fn have(req: u32, have: HeldSections) -> Frame {
    Frame::Have { req, have }
}

fn gained(section: u32) -> ProviderEvent {
    let object = object();
    let sections = vec![section];
    ProviderEvent::SectionsGained { object, sections }
}

/// A provider with idle streams and a store that holds one object.
struct ProviderWithStore {
    provider: ProviderScheduler,
    layout: Arc<NarLayout>,
    now: Duration,
    /// Sent frames and their recipients.
    sent: Vec<(NodeId, Frame)>,
    /// Whether sends complete immediately.
    leaves: bool,
    missing: Option<u32>,
}

impl ProviderWithStore {
    fn new(chunks: usize) -> Self {
        Self {
            provider: ProviderScheduler::default(),
            layout: Arc::new(NarLayout::new(vec![CHUNK_LEN; chunks]).unwrap()),
            now: Duration::ZERO,
            sent: Vec::new(),
            leaves: true,
            missing: None,
        }
    }

    fn feed(&mut self, event: ProviderEvent) {
        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            for action in self.provider.handle(self.now, event) {
                match action {
                    ProviderAction::LookUp { task, .. } => {
                        let copy = LocalCopy {
                            is_remote: false,
                            layout: self.layout.clone(),
                            have: HeldSections::Partial(SectionSet::empty(self.layout.sections())),
                            manifest: Bytes::from(vec![7; 600_000]),
                        };
                        events.push_back(ProviderEvent::Found { task, copy });
                    }
                    ProviderAction::Read {
                        task,
                        offer: Some(offer),
                        ..
                    } => {
                        let bytes = Bytes::from(vec![0; offer.region.len as usize]);
                        events.push_back(ProviderEvent::Delta { task, bytes });
                    }
                    ProviderAction::Read { task, chunk, .. } => {
                        let held = self.missing != Some(chunk);
                        let bytes = held.then(|| Bytes::from(vec![0; CHUNK_LEN as usize]));
                        events.push_back(ProviderEvent::Read { task, bytes });
                    }
                    ProviderAction::Send { peer, frame } => {
                        if let Frame::Data { bytes, .. }
                        | Frame::Delta { bytes, .. }
                        | Frame::Manifest { bytes, .. } = &frame
                            && self.leaves
                        {
                            let bytes = bytes.len() as u64;
                            events.push_back(ProviderEvent::Sent { peer, bytes });
                        }
                        self.sent.push((peer, frame));
                    }
                }
            }
        }
    }

    fn request(&mut self, peer: u8, req: u32, first: u32, count: u32, priority: RequestPriority) {
        let frame = Frame::Get {
            req,
            object: object(),
            ranges: vec![ChunkRange { first, count }],
            priority,
            deadline: Duration::from_secs(5),
            base: None,
        };
        self.receive(peer, frame);
    }

    fn receive(&mut self, peer: u8, frame: Frame) {
        let peer = node(peer);
        self.feed(ProviderEvent::Frame { peer, frame });
    }

    fn data(&self, peer: u8) -> Vec<(u32, bool)> {
        let of = self.sent.iter().filter(|(to, _)| *to == node(peer));
        of.filter_map(|(_, frame)| match frame {
            Frame::Data { chunk, last, .. } => Some((*chunk, *last)),
            _ => None,
        })
        .collect()
    }

    fn last(&self) -> &Frame {
        &self.sent.last().expect("something was sent").1
    }
}

#[test]
fn chunks_are_sent_in_order_and_the_last_is_flagged() {
    let mut served = ProviderWithStore::new(10);
    served.request(1, 5, 2, 3, RequestPriority::Client);
    assert_eq!(served.data(1), [(2, false), (3, false), (4, true)]);
    assert_eq!(served.provider.stats().slots, 0);
}

#[test]
fn unsent_bytes_are_bounded() {
    let mut served = ProviderWithStore::new(100);
    served.leaves = false;
    served.request(1, 5, 0, 100, RequestPriority::Client);
    let bound = (UNSENT_MAX / u64::from(CHUNK_LEN) + 1) as usize;
    assert_eq!(served.data(1).len(), bound);
    let peer = node(1);
    let bytes = u64::from(CHUNK_LEN);
    served.feed(ProviderEvent::Sent { peer, bytes });
    assert_eq!(served.data(1).len(), bound + 1);
}

#[test]
fn reads_from_a_bucket_run_ahead_and_delay_no_read_from_the_disk() {
    let mut served = ProviderWithStore::new(100);
    let get = Frame::Get {
        req: 1,
        object: object(),
        ranges: vec![ChunkRange {
            first: 0,
            count: 100,
        }],
        priority: RequestPriority::Client,
        deadline: WAIT_MAX,
        base: None,
    };
    let peer = node(1);
    let actions = served
        .provider
        .handle(served.now, ProviderEvent::Frame { peer, frame: get });
    let [ProviderAction::LookUp { task, .. }] = actions[..] else {
        panic!("{actions:?}");
    };
    let copy = LocalCopy {
        layout: Arc::clone(&served.layout),
        have: HeldSections::Complete,
        manifest: Bytes::new(),
        is_remote: true,
    };
    let hanging = served
        .provider
        .handle(served.now, ProviderEvent::Found { task, copy });
    assert_eq!(
        hanging.len() as u64,
        READING_REMOTE_MAX.div_ceil(CHUNK_LEN.into())
    );

    served.request(1, 2, 0, 20, RequestPriority::Client);
    assert_eq!(served.data(1).len(), 20);
}

#[test]
fn credit_bounds_what_is_sent() {
    let mut served = ProviderWithStore::new(1_000);
    served.request(1, 5, 0, 1_000, RequestPriority::Client);
    let bound = (CREDIT_WINDOW / CHUNK_LEN) as usize;
    assert_eq!(served.data(1).len(), bound);
    let bytes = 2 * CHUNK_LEN;
    served.receive(1, Frame::Credit { bytes });
    assert_eq!(served.data(1).len(), bound + 2);
}

#[test]
fn beyond_the_slots_peers_are_refused_and_later_served() {
    let mut served = ProviderWithStore::new(100);
    served.leaves = false;
    for peer in 0..SLOTS_MAX as u8 {
        served.request(peer, 1, 0, 50, RequestPriority::Client);
    }
    served.request(99, 1, 0, 1, RequestPriority::Client);
    assert_eq!(served.last(), &BUSY);
    served.receive(0, Frame::Cancel { req: 1 });
    served.request(99, 2, 0, 1, RequestPriority::Client);
    assert_eq!(served.data(99), [(0, true)]);
}

#[test]
fn replication_leaves_slots_to_clients() {
    let mut served = ProviderWithStore::new(100);
    served.leaves = false;
    for peer in 0..=BACKGROUND_SLOTS_MAX as u8 {
        served.request(peer, 1, 0, 50, RequestPriority::Background);
    }
    assert_eq!(served.last(), &BUSY);
    served.request(99, 1, 0, 1, RequestPriority::Client);
    assert_eq!(served.data(99), [(0, true)]);
}

#[test]
fn a_missing_chunk_leaves_the_rest_of_the_reply() {
    let mut served = ProviderWithStore::new(10);
    served.missing = Some(1);
    served.request(1, 5, 0, 3, RequestPriority::Client);
    assert_eq!(served.data(1), [(0, false), (2, true)]);
    let missing = Frame::NotFound {
        req: 5,
        chunk: Some(1),
    };
    assert!(served.sent.contains(&(node(1), missing)));
    served.request(1, 6, 8, 3, RequestPriority::Client);
    let code = RequestErrorCode::Malformed;
    assert_eq!(served.last(), &Frame::Error { req: 6, code });
}

#[test]
fn an_expired_request_gets_no_data() {
    let mut served = ProviderWithStore::new(100);
    served.leaves = false;
    served.request(1, 5, 0, 100, RequestPriority::Client);
    let before = served.data(1).len();
    served.now = Duration::from_secs(6);
    served.feed(ProviderEvent::Tick);
    let code = RequestErrorCode::Expired;
    assert_eq!(served.last(), &Frame::Error { req: 5, code });
    let peer = node(1);
    let bytes = 1 << 20;
    served.feed(ProviderEvent::Sent { peer, bytes });
    assert_eq!(served.data(1).len(), before);
    assert_eq!(served.provider.stats().slots, 0);
}

#[test]
fn small_nars_come_complete_and_large_ones_do_not() {
    let mut served = ProviderWithStore::new(3);
    let objects = vec![object(), object()];
    let request = Frame::GetMany { req: 10, objects };
    served.receive(1, request.clone());
    assert_eq!(served.data(1).len(), 6);
    let frames = served.sent.iter();
    let parts = frames.filter(|(_, frame)| matches!(frame, Frame::Manifest { .. }));
    assert_eq!(parts.count(), 2 * 600_000usize.div_ceil(PART_LEN));
    let mut served = ProviderWithStore::new(100);
    served.receive(1, request);
    assert!(served.data(1).is_empty());
}

#[test]
fn watchers_receive_gains_until_they_cancel() {
    let mut served = ProviderWithStore::new(100);
    served.receive(1, query(9));
    served.feed(gained(3));
    let sections = vec![3];
    assert_eq!(served.last(), &Frame::HaveDelta { req: 9, sections });
    served.receive(1, Frame::Cancel { req: 9 });
    let before = served.sent.len();
    served.feed(gained(3));
    assert_eq!(served.sent.len(), before);
    assert!(served.provider.watchers.is_empty());
}

#[test]
fn gains_before_the_reply_follow_it() {
    let mut manual = HandDrivenProvider::default();
    let task = manual.request(1, 9);
    assert!(manual.feed(gained(4)).is_empty());
    let req = 9;
    let sections = vec![4];
    let expected = [
        have(req, HeldSections::Nothing),
        Frame::HaveDelta { req, sections },
    ];
    assert_eq!(sent(manual.feed(ProviderEvent::Absent { task })), expected);
}

#[test]
fn repeating_a_query_before_the_reply_costs_nothing() {
    let mut manual = HandDrivenProvider::default();
    for _ in 0..1_000 {
        let peer = node(1);
        let frame = query(9);
        manual.feed(ProviderEvent::Frame { peer, frame });
    }
    assert_eq!(manual.provider.lookups.len(), 1);
}

#[test]
fn disconnect_clears_peer_state() {
    let mut served = ProviderWithStore::new(100);
    served.leaves = false;
    served.request(1, 5, 0, 100, RequestPriority::Client);
    served.receive(1, query(9));
    served.feed(ProviderEvent::PeerGone { peer: node(1) });
    let provider = &served.provider;
    assert!(provider.requesters.is_empty() && provider.watchers.is_empty());
    assert!(provider.turns.is_empty() && provider.lookups.is_empty() && provider.reads.is_empty());
}

/// A provider whose lookups the test answers by hand.
#[derive(Default)]
struct HandDrivenProvider {
    provider: ProviderScheduler,
}

impl HandDrivenProvider {
    /// Sends a query and returns the resulting lookup.
    fn request(&mut self, peer: u8, req: u32) -> ProviderTaskId {
        let peer = node(peer);
        let frame = query(req);
        match self.feed(ProviderEvent::Frame { peer, frame })[..] {
            [ProviderAction::LookUp { task, .. }] => task,
            ref other => panic!("{other:?}"),
        }
    }

    fn feed(&mut self, event: ProviderEvent) -> Vec<ProviderAction> {
        self.provider.handle(Duration::ZERO, event)
    }

    /// Completes a lookup and returns the sent frames.
    fn find(&mut self, task: ProviderTaskId, have: HeldSections) -> Vec<Frame> {
        let copy = LocalCopy {
            is_remote: false,
            layout: Arc::new(NarLayout::new(vec![CHUNK_LEN; 3]).unwrap()),
            have,
            manifest: Bytes::from_static(b"m"),
        };
        sent(self.feed(ProviderEvent::Found { task, copy }))
    }
}

fn sent(actions: Vec<ProviderAction>) -> Vec<Frame> {
    let frame = |action| match action {
        ProviderAction::Send { frame, .. } => frame,
        other => panic!("{other:?}"),
    };
    actions.into_iter().map(frame).collect()
}

#[test]
fn query_response_lists_other_fetchers() {
    let mut manual = HandDrivenProvider::default();
    let have = || have(1, HeldSections::Complete);
    let others = |nodes: &[u8]| Frame::Others {
        req: 1,
        nodes: nodes.iter().copied().map(node).collect(),
    };
    let first = manual.request(5, 1);
    let second = manual.request(2, 1);
    assert_eq!(manual.find(second, HeldSections::Complete), [have()]);
    let frames = manual.find(first, HeldSections::Complete);
    assert_eq!(frames, [have(), others(&[2])]);
    // Peers are listed once each, in ring order after the requester.
    let again = manual.request(2, 7);
    manual.find(again, HeldSections::Complete);
    let third = manual.request(3, 1);
    assert_eq!(
        manual.find(third, HeldSections::Complete),
        [have(), others(&[5, 2])]
    );
    // Peers that finished or left are no longer listed.
    let peer = node(5);
    let frame = Frame::Cancel { req: 1 };
    manual.feed(ProviderEvent::Frame { peer, frame });
    manual.feed(ProviderEvent::PeerGone { peer: node(3) });
    let fourth = manual.request(4, 1);
    assert_eq!(
        manual.find(fourth, HeldSections::Complete),
        [have(), others(&[2])]
    );
}

#[test]
fn fetcher_list_fits_one_frame() {
    let mut manual = HandDrivenProvider::default();
    for peer in 0..=OTHERS_MAX as u8 {
        let task = manual.request(peer, 1);
        manual.find(task, HeldSections::Complete);
    }
    let task = manual.request(200, 1);
    let frames = manual.find(task, HeldSections::Complete);
    let [_, Frame::Others { nodes, .. }] = &frames[..] else {
        panic!("{frames:?}");
    };
    assert_eq!(nodes.len(), OTHERS_MAX);
}

#[test]
fn forbidden_peer_gets_no_updates_and_is_not_listed() {
    let mut manual = HandDrivenProvider::default();
    let task = manual.request(1, 9);
    let frames = sent(manual.feed(ProviderEvent::Forbidden { task }));
    let chunk = None;
    assert_eq!(frames, [Frame::NotFound { req: 9, chunk }]);
    assert!(manual.feed(gained(1)).is_empty());
    let task = manual.request(2, 1);
    assert_eq!(manual.find(task, HeldSections::Complete).len(), 1);
}

#[test]
fn watchers_are_notified_when_a_fetch_starts() {
    let mut manual = HandDrivenProvider::default();
    let task = manual.request(1, 9);
    let nothing = have(9, HeldSections::Nothing);
    assert_eq!(sent(manual.feed(ProviderEvent::Absent { task })), [nothing]);
    let begun = || ProviderEvent::FetchStarted { object: object() };
    let [ProviderAction::LookUp { task, .. }] = manual.feed(begun())[..] else {
        panic!("it is looked up again");
    };
    let partial = HeldSections::Partial(SectionSet::empty(1));
    let frames = manual.find(task, partial.clone());
    let have = have(9, partial.clone());
    assert_eq!(frames, std::slice::from_ref(&have));

    // A lookup that started before the fetch is repeated.
    let task = manual.request(1, 9);
    assert!(manual.feed(begun()).is_empty());
    let [ProviderAction::LookUp { task, .. }] = manual.feed(ProviderEvent::Absent { task })[..]
    else {
        panic!("it is looked up again");
    };
    assert_eq!(manual.find(task, partial), [have]);
}

/// A request for the first chunks, in which the deltas have the lengths of `regions`.
fn get_with_base(count: u32, regions: impl Iterator<Item = u32>) -> Frame {
    let name = DeltaBaseName {
        path: attic_store::StorePathHash::from_bytes([3; 20]),
        nar: NarHash::from_bytes([4; 32]),
    };
    let regions = regions.map(|len| BaseRegion { offset: 0, len }).collect();
    Frame::Get {
        req: 1,
        object: object(),
        ranges: vec![ChunkRange { first: 0, count }],
        priority: RequestPriority::Client,
        deadline: Duration::from_secs(5),
        base: Some(Box::new(DeltaBaseOffer { name, regions })),
    }
}

#[test]
fn each_chunk_gets_its_region_and_those_beyond_the_regions_go_plain() {
    let mut auto = ProviderWithStore::new(3);
    auto.receive(1, get_with_base(3, [10, 20].into_iter()));
    let answer = |(_, frame): &(NodeId, Frame)| match frame {
        Frame::Delta {
            chunk, bytes, last, ..
        } => (*chunk, Some(bytes.len()), *last),
        Frame::Data { chunk, last, .. } => (*chunk, None, *last),
        other => panic!("{other:?}"),
    };
    let answers: Vec<_> = auto.sent.iter().map(answer).collect();
    assert_eq!(
        answers,
        [(0, Some(10), false), (1, Some(20), false), (2, None, true)]
    );
}

#[test]
fn a_delta_takes_credit_by_its_own_length() {
    let count = 2 * crate::wire::CREDIT_WINDOW / CHUNK_LEN;
    let mut auto = ProviderWithStore::new(count as usize);
    auto.receive(1, get_with_base(count, (0..count).map(|_| 10)));
    assert_eq!(auto.sent.len(), count as usize);
}
