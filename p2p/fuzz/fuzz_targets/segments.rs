//! Segments and records either round-trip or fail to decode. The input is also wrapped in a valid
//! head to reach the record decoder, since a fuzzer cannot guess the body hash.
//!
//! In `p2p/`: `cargo +nightly fuzz run segments`.

#![no_main]

use attic_p2p::identity::Identity;
use attic_p2p::ids::ClusterId;
use attic_p2p::record::{RawRecord, Record};
use attic_p2p::segment::{Segment, SegmentId, SegmentPosition};
use bytes::Bytes;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    if let Ok(segment) = Segment::decode(Bytes::copy_from_slice(bytes)) {
        assert_eq!(segment.bytes(), bytes);
        let _ = segment.verify();
        check_segment(&segment);
    }
    if let Ok(record) = Record::decode(bytes) {
        assert_round_trip(&record);
    }
    let author = Identity::from_seed([1; 32]);
    let cluster = ClusterId::from_bytes([1; 16]);
    let position = SegmentPosition {
        cluster,
        seq: 1000,
        prev: SegmentId::before_first(&cluster),
        hlc: 1,
    };
    let append = Segment::append(&author, position, bytes);
    let checkpoint = Segment::checkpoint(&author, position, (0, 1), bytes);
    for segment in [append, checkpoint].into_iter().flatten() {
        assert_eq!(segment.verify(), Ok(()));
        check_segment(&segment);
    }
});

fn check_segment(segment: &Segment) {
    for entry in segment.entries() {
        let raw: RawRecord<'_> = entry.record;
        let read = raw.decode();
        assert_eq!(read.kind(), raw.kind);
        assert_round_trip(&read);
    }
}

fn assert_round_trip(record: &Record) {
    if let Ok(encoded) = record.encode() {
        assert_eq!(Record::decode(&encoded).as_ref(), Ok(record));
    }
}
