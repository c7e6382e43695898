//! A narinfo that was found at an upstream cache, and the query that found it.

use std::sync::Arc;
use std::time::Instant;

use attic_store::narinfo::Compression;
use attic_store::{FileHash, PathInfo, StoreDir, StorePathHash};
use parking_lot::Mutex;
use url::Url;

/// An upstream's narinfo with a verified signature.
pub(super) struct FoundNarinfo {
    pub(super) info: PathInfo,
    /// The index of the upstream in `NarinfoLookups::upstreams`.
    pub(super) upstream: usize,
    pub(super) url: Url,
    pub(super) compression: Compression,
    pub(super) file_hash: Option<FileHash>,
    pub(super) query: Arc<NarinfoQuery>,
}

impl FoundNarinfo {
    /// Returns the approximate memory use in bytes.
    pub(super) fn weight(&self) -> usize {
        let info = &self.info;
        NARINFO_BYTES + info.references.len() * REFERENCE_BYTES + info.other_lines.len()
    }
}

/// A query for one path's narinfo. Its result keeps it, so that a failed download can query the other upstreams.
pub(super) struct NarinfoQuery {
    pub(super) hash: StorePathHash,
    pub(super) store_dir: StoreDir,
    /// The indices of all upstreams that serve the cache.
    pub(super) eligible: Vec<usize>,
    /// The time at which the query was sent, or will be sent again to an overloaded upstream.
    pub(super) requested_at: Mutex<Instant>,
}

impl NarinfoQuery {
    /// Makes callers wait for a retry at `retry_at`.
    pub(super) fn postpone(&self, retry_at: Instant) {
        let mut requested_at = self.requested_at.lock();
        *requested_at = retry_at.max(*requested_at);
    }
}

/// These estimate the memory of a narinfo, and of each of its references.
const NARINFO_BYTES: usize = 1 << 10;
const REFERENCE_BYTES: usize = 128;
