//! A narinfo of an upstream, and the query that found it.

use std::sync::Arc;
use std::time::Instant;

use attic_store::narinfo::Compression;
use attic_store::{FileHash, PathInfo, StoreDir, StorePathHash};
use parking_lot::Mutex;
use url::Url;

/// An upstream's narinfo with a verified signature.
pub(super) struct Narinfo {
    pub(super) info: PathInfo,
    /// Index of the upstream.
    pub(super) upstream: usize,
    /// The NAR's URL.
    pub(super) url: Url,
    pub(super) compression: Compression,
    pub(super) file_hash: Option<FileHash>,
    pub(super) query: Arc<NarinfoQuery>,
}

impl Narinfo {
    /// Approximate memory use in bytes.
    pub(super) fn weight(&self) -> usize {
        let info = &self.info;
        FOUND_BYTES + info.references.len() * REFERENCE_BYTES + info.other_lines.len()
    }
}

/// A narinfo query.
pub(super) struct NarinfoQuery {
    pub(super) hash: StorePathHash,
    pub(super) store_dir: StoreDir,
    /// All eligible upstreams.
    pub(super) asked: Vec<usize>,
    /// When it was asked, or will be asked again of an overloaded upstream.
    pub(super) asked_at: Mutex<Instant>,
}

impl NarinfoQuery {
    /// Makes callers wait for a retry at `retry_at`.
    pub(super) fn postpone(&self, retry_at: Instant) {
        let mut asked_at = self.asked_at.lock();
        *asked_at = retry_at.max(*asked_at);
    }
}

/// Approximate bytes per hit and per reference.
const FOUND_BYTES: usize = 1 << 10;
const REFERENCE_BYTES: usize = 128;
