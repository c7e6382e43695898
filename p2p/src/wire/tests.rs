//! Tests of the encoding and decoding of bulk stream frames.

use std::time::Duration;

use attic_store::NarHash;
use attic_store::delta::{BaseRegion, REGION_LEN_MAX};
use bytes::Bytes;
use proptest::prelude::*;

use super::frame::{CACHE_LEN, kind};
use super::*;
use crate::ids::{CacheId, ClusterId, ManifestId, NodeId};

fn object(seed: u8) -> ChunkedNarId {
    ChunkedNarId {
        nar: NarHash::from_bytes([seed; 32]),
        manifest: ManifestId::from_bytes([!seed; 32]),
        cache: CacheId::from_bytes([7; 16]),
    }
}

fn millis() -> impl Strategy<Value = Duration> {
    any::<u32>().prop_map(|millis| Duration::from_millis(millis.into()))
}

fn have() -> impl Strategy<Value = HeldSections> {
    let partial = prop::collection::vec(any::<bool>(), 0..300).prop_map(|members| {
        let mut set = SectionSet::empty(members.len() as u32);
        for (section, _) in (0u32..).zip(members).filter(|(_, member)| *member) {
            set.insert(section);
        }
        HeldSections::Partial(set)
    });
    prop_oneof![
        Just(HeldSections::Nothing),
        Just(HeldSections::Complete),
        partial
    ]
}

fn short_frame() -> impl Strategy<Value = Frame> {
    let req = || any::<u32>();
    let object = || any::<u8>().prop_map(object);
    let code = any::<u16>().prop_map(RequestErrorCode::from_number);
    prop_oneof![
        (any::<(u16, u32, u32, [u8; 16])>()).prop_map(|(protocol, capabilities, window, id)| {
            let cluster = ClusterId::from_bytes(id);
            Frame::Hello(StreamHello {
                protocol,
                capabilities,
                window,
                cluster,
            })
        }),
        (req(), object()).prop_map(|(req, object)| Frame::HaveQuery { req, object }),
        (req(), object()).prop_map(|(req, object)| Frame::ManifestQuery { req, object }),
        (req(), millis()).prop_map(|(req, retry)| Frame::Busy { req, retry }),
        (req(), any::<Option<u32>>()).prop_map(|(req, chunk)| Frame::NotFound { req, chunk }),
        req().prop_map(|req| Frame::Cancel { req }),
        (req(), code).prop_map(|(req, code)| Frame::Error { req, code }),
        any::<u32>().prop_map(|bytes| Frame::Credit { bytes }),
    ]
}

fn base_with(regions: Vec<BaseRegion>) -> DeltaBaseOffer {
    let name = DeltaBaseName {
        path: attic_store::StorePathHash::from_bytes([3; 20]),
        nar: NarHash::from_bytes([4; 32]),
    };
    DeltaBaseOffer { name, regions }
}

fn base() -> impl Strategy<Value = DeltaBaseOffer> {
    let region =
        (any::<u64>(), 0..=REGION_LEN_MAX).prop_map(|(offset, len)| BaseRegion { offset, len });
    prop::collection::vec(region, 1..=REGIONS_MAX).prop_map(base_with)
}

fn frame() -> impl Strategy<Value = Frame> {
    let range = (0u32..1 << 20, 1u32..99).prop_map(|(first, count)| ChunkRange { first, count });
    let ranges = prop::collection::vec(range, 1..=RANGES_MAX);
    let bytes = prop::collection::vec(any::<u8>(), 1..2_000).prop_map(Bytes::from);
    let priority = prop_oneof![
        Just(RequestPriority::Client),
        Just(RequestPriority::Background)
    ];
    let objects = prop::collection::vec(any::<u8>().prop_map(object), 1..=OBJECTS_MAX);
    let sections = prop::collection::vec(any::<u32>(), 1..=DELTA_MAX);
    let node = any::<[u8; 32]>().prop_map(NodeId::from_bytes);
    let nodes = prop::collection::vec(node, 1..=OTHERS_MAX);
    let part = (any::<u32>(), 0u32..1 << 20, 0u32..1 << 20, bytes.clone());
    prop_oneof![
        short_frame(),
        (any::<u32>(), have()).prop_map(|(req, have)| Frame::Have { req, have }),
        (any::<u32>(), sections).prop_map(|(req, sections)| Frame::HaveDelta { req, sections }),
        (any::<u32>(), nodes).prop_map(|(req, nodes)| Frame::Others { req, nodes }),
        (
            any::<u32>(),
            any::<u8>(),
            ranges,
            priority,
            millis(),
            prop::option::of(base())
        )
            .prop_map(|(req, seed, ranges, priority, deadline, base)| {
                Frame::Get {
                    req,
                    object: object(seed),
                    ranges,
                    priority,
                    deadline,
                    base: base.map(Box::new),
                }
            }),
        (0u32..1 << 31, objects).prop_map(|(req, objects)| Frame::GetMany { req, objects }),
        (any::<(u32, u32, bool)>(), bytes.clone()).prop_map(|((req, chunk, last), bytes)| {
            Frame::Delta {
                req,
                chunk,
                last,
                bytes,
            }
        }),
        (any::<(u32, u32, bool)>(), bytes).prop_map(|((req, chunk, last), bytes)| Frame::Data {
            req,
            chunk,
            last,
            bytes
        }),
        part.prop_map(|(req, offset, more, bytes)| {
            let total = offset + bytes.len() as u32 + more;
            Frame::Manifest {
                req,
                offset,
                total,
                bytes,
            }
        }),
    ]
}

/// Everything the decoder makes of `bytes`, fed in pieces of `step`.
fn decode(bytes: &[u8], step: usize) -> Result<Vec<Frame>, FrameDecodeError> {
    let mut decoder = WireDecoder::default();
    let mut frames = Vec::new();
    for piece in bytes.chunks(step) {
        decoder.feed(piece);
        while let Some(frame) = decoder.next()? {
            frames.push(frame);
        }
    }
    Ok(frames)
}

fn header(kind: u8, len: u32) -> Vec<u8> {
    let mut bytes = vec![kind, 0, 0, 0, 0, 1];
    bytes.extend(len.to_be_bytes());
    bytes
}

#[test]
fn unknown_types_are_skipped_by_length() {
    let cancel = Frame::Cancel { req: 7 };
    for kind in [0, 20, 200, 255] {
        let mut bytes = header(kind, 1_000);
        bytes.resize(HEADER_LEN + 1_000, kind);
        bytes.extend(cancel.encode().to_vec());
        for step in [1, 9, 500, 5_000] {
            let frames = decode(&bytes, step);
            assert_eq!(frames, Ok(vec![cancel.clone()]), "{kind} {step}");
        }
    }
}

#[test]
fn every_request_needs_a_cache_frame_of_its_own() {
    let query = Frame::ManifestQuery {
        req: 1,
        object: object(1),
    };
    let with = query.encode().to_vec();
    let without = &with[HEADER_LEN + CACHE_LEN..];
    assert_eq!(decode(&with, 5), Ok(vec![query]));
    for bytes in [without, &[&with[..], without].concat()[..]] {
        let malformed = FrameDecodeError::Malformed(kind::MANIFEST_QUERY);
        assert_eq!(decode(bytes, 5), Err(malformed));
    }
    let cut = [header(kind::CACHE, 15), vec![0; 15]].concat();
    let malformed = FrameDecodeError::Malformed(kind::CACHE);
    assert_eq!(decode(&cut, 100), Err(malformed));
}

#[test]
fn a_length_is_refused_before_its_bytes_arrive() {
    for kind in 0..=255 {
        let len = payload::len_max(kind).unwrap_or(PAYLOAD_LEN_MAX);
        let len = u32::try_from(len + 1).unwrap();
        let error = FrameDecodeError::Length(kind, len);
        assert_eq!(decode(&header(kind, len), 1), Err(error));
        assert!(payload::len_max(kind).unwrap_or(0) <= PAYLOAD_LEN_MAX);
    }
    let error = FrameDecodeError::Length(7, u32::MAX);
    assert_eq!(decode(&header(7, u32::MAX), 3), Err(error));
}

#[test]
fn decoder_errors_are_permanent() {
    let mut decoder = WireDecoder::default();
    decoder.feed(&header(kind::CANCEL, 1));
    assert!(decoder.next().is_err());
    decoder.feed(&Frame::Cancel { req: 1 }.encode().to_vec());
    assert!(decoder.next().is_err());
}

#[test]
fn fields_out_of_bounds_are_malformed() {
    let get = |first, count| Frame::Get {
        req: 1,
        object: object(1),
        ranges: vec![ChunkRange { first, count }],
        priority: RequestPriority::Client,
        deadline: Duration::ZERO,
        base: None,
    };
    let get_with = |regions| Frame::Get {
        req: 1,
        object: object(1),
        ranges: vec![ChunkRange { first: 0, count: 1 }],
        priority: RequestPriority::Client,
        deadline: Duration::ZERO,
        base: Some(Box::new(base_with(regions))),
    };
    let part = |offset, total| Frame::Manifest {
        req: 1,
        offset,
        total,
        bytes: Bytes::from_static(b"1234"),
    };
    let many = |req, objects| Frame::GetMany { req, objects };
    let wrong = [
        get(0, 0),
        get_with(vec![]),
        get_with(vec![BaseRegion {
            offset: 0,
            len: REGION_LEN_MAX + 1,
        }]),
        get(u32::MAX, 1),
        part(0, 3),
        part(u32::MAX, u32::MAX),
        part(0, MANIFEST_LEN_MAX as u32 + 1),
        Frame::HaveDelta {
            req: 1,
            sections: vec![],
        },
        Frame::Others {
            req: 1,
            nodes: vec![],
        },
        many(1, vec![]),
        many(u32::MAX - 3, vec![object(1)]),
        Frame::Data {
            req: 1,
            chunk: 1,
            last: true,
            bytes: Bytes::new(),
        },
    ];
    for frame in wrong {
        let outcome = decode(&frame.encode().to_vec(), 1 << 20);
        let is_malformed = matches!(outcome, Err(FrameDecodeError::Malformed(_)));
        assert!(is_malformed, "{frame:?} {outcome:?}");
    }
}

#[test]
fn credit_is_given_in_quarters() {
    let mut meter = PendingCreditCounter::default();
    assert_eq!(meter.record_consumed(CREDIT_WINDOW / 4 - 1), None);
    assert_eq!(meter.record_consumed(2), Some(CREDIT_WINDOW / 4 + 1));
    assert_eq!(meter.record_consumed(1), None);
}

proptest! {
    #[test]
    fn frames_round_trip_in_any_fragments(
        frames in prop::collection::vec(frame(), 1..6), step in 1usize..3_000,
    ) {
        let bytes: Vec<u8> = frames.iter().flat_map(|frame| frame.encode().to_vec()).collect();
        prop_assert_eq!(decode(&bytes, step), Ok(frames));
    }

    #[test]
    fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..600)) {
        let _ = decode(&bytes, 7);
        // And behind a header that fits, so that payloads are reached.
        for kind in 1..=16 {
            let mut framed = [header(kind::CACHE, CACHE_LEN as u32), vec![7; CACHE_LEN]].concat();
            framed.extend(header(kind, bytes.len() as u32));
            framed.extend(&bytes);
            let _ = decode(&framed, 600);
        }
    }

    #[test]
    fn corrupted_and_truncated_frames_never_panic(frame in frame(), at: prop::sample::Index, bit in 0u32..8) {
        let mut bytes = frame.encode().to_vec();
        let at = at.index(bytes.len());
        prop_assert_eq!(decode(&bytes[..at], 100), Ok(vec![]));
        bytes[at] ^= 1 << bit;
        let _ = decode(&bytes, 100);
    }
}
