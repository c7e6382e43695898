//! Any input decodes to a log sync request or response within the limits, or to an error.
//!
//! In `p2p/`: `cargo +nightly fuzz run reconcile`.

#![no_main]

use attic_p2p::reconcile::{
    GROUPS, RANGES_MAX, SHARDS_PER_REQUEST, SyncRequest, SyncResponse, TipSummary,
};
use attic_p2p::segment::SEGMENT_LEN_MAX;
use bytes::Bytes;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    if let Ok(ask) = SyncRequest::decode(bytes) {
        if let SyncRequest::Pull { ranges } = &ask {
            assert!(ranges.len() <= RANGES_MAX);
        }
        assert_eq!(SyncRequest::decode(&ask.encode()), Ok(ask));
    }
    if let Ok(answer) = SyncResponse::decode(&Bytes::copy_from_slice(bytes)) {
        match &answer {
            SyncResponse::Hello { groups, .. } => {
                let groups = groups.as_deref().unwrap_or(&[0; GROUPS]);
                assert_eq!(groups.len(), GROUPS);
                let _ = TipSummary::from_tips(&[]).differing_groups(groups);
            }
            SyncResponse::Tips { .. } => {}
            SyncResponse::Segments(segments) => {
                assert!(segments.iter().all(|one| one.len() <= SEGMENT_LEN_MAX));
            }
            SyncResponse::Shards(digests) => {
                let whole = usize::from(SHARDS_PER_REQUEST);
                assert!(digests.iter().all(|digests| digests.len() == whole));
            }
        }
        assert_eq!(SyncResponse::decode(&answer.encode()), Ok(answer));
    }
});
