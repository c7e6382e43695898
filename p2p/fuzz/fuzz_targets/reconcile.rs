//! Any input decodes to a log sync request or response within the limits, or to an error.
//!
//! In `p2p/`: `cargo +nightly fuzz run reconcile`.

#![no_main]

use attic_p2p::reconcile::{
    GROUPS, RANGES_MAX, SHARDS_PER_REQUEST, SyncRequest, SyncResponse, TipHashes,
};
use attic_p2p::segment::SEGMENT_LEN_MAX;
use bytes::Bytes;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    if let Ok(request) = SyncRequest::decode(bytes) {
        if let SyncRequest::Pull { ranges } = &request {
            assert!(ranges.len() <= RANGES_MAX);
        }
        assert_eq!(SyncRequest::decode(&request.encode()), Ok(request));
    }
    if let Ok(response) = SyncResponse::decode(&Bytes::copy_from_slice(bytes)) {
        match &response {
            SyncResponse::Hello { groups, .. } => {
                let groups = groups.as_deref().unwrap_or(&[0; GROUPS]);
                assert_eq!(groups.len(), GROUPS);
                let _ = TipHashes::from_tips(&[]).differing_groups(groups);
            }
            SyncResponse::Tips { .. } => {}
            SyncResponse::Segments(segments) => {
                assert!(segments.iter().all(|one| one.len() <= SEGMENT_LEN_MAX));
            }
            SyncResponse::Shards(digests) => {
                let shard_count = usize::from(SHARDS_PER_REQUEST);
                assert!(digests.iter().all(|digests| digests.len() == shard_count));
            }
        }
        assert_eq!(SyncResponse::decode(&response.encode()), Ok(response));
    }
});
