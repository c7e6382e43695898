//! Counts a piece as progress of its download while it is still arriving.
//!
//! A piece takes seconds on a slow link, which is longer than a speed test against the public cache. If only complete
//! pieces counted, the test would find the member's rate to be zero, or a multiple of the true one.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use attic_p2p::control::ResponseObserver;

use crate::fetch::download::active::Download;

/// Adds one piece's transferred and uncompressed bytes to the counters of its download.
#[derive(Debug)]
pub(super) struct PieceProgress {
    plain_len: u64,
    wire_bytes: PieceByteCounter,
    nar_bytes: PieceByteCounter,
}

#[derive(Debug, Default)]
struct PieceByteCounter {
    download_total: Arc<AtomicU64>,
    counted: AtomicU64,
}

impl PieceProgress {
    pub(super) fn new(download: &Download, plain_len: u64) -> Arc<Self> {
        Arc::new(Self {
            plain_len,
            wire_bytes: PieceByteCounter::new(&download.wire_bytes),
            nar_bytes: PieceByteCounter::new(&download.nar_bytes),
        })
    }

    pub(super) fn complete(&self, wire_len: u64) {
        self.wire_bytes.raise_to(wire_len);
        self.nar_bytes.raise_to(self.plain_len);
    }
}

impl ResponseObserver for PieceProgress {
    fn on_progress(&self, received: u64, total: u64) {
        self.wire_bytes.raise_to(received);
        self.nar_bytes.raise_to(self.plain_len * received / total);
    }
}

impl PieceByteCounter {
    fn new(download_total: &Arc<AtomicU64>) -> Self {
        Self {
            download_total: Arc::clone(download_total),
            counted: AtomicU64::new(0),
        }
    }

    /// A repeated request starts at zero again, so only bytes beyond the previous maximum are added.
    fn raise_to(&self, bytes: u64) {
        let before = self.counted.fetch_max(bytes, Ordering::Relaxed);
        let added = bytes.saturating_sub(before);
        self.download_total.fetch_add(added, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_piece_counts_in_proportion_and_only_once() {
        let progress = PieceProgress {
            plain_len: 1000,
            wire_bytes: PieceByteCounter::default(),
            nar_bytes: PieceByteCounter::default(),
        };
        let totals = || {
            let counters = [&progress.wire_bytes, &progress.nar_bytes];
            counters.map(|counter| counter.download_total.load(Ordering::Relaxed))
        };
        progress.on_progress(100, 400);
        assert_eq!(totals(), [100, 250]);
        progress.on_progress(50, 400);
        assert_eq!(totals(), [100, 250]);
        progress.complete(400);
        assert_eq!(totals(), [400, 1000]);
    }
}
