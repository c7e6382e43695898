//! Detects paths that the bucket has lost. Once a keeper has announced a record as durable, this node's index of the
//! bucket must have the NAR after its next refresh.
//!
//! Comparing all paths with the index takes long. So each refresh of the index checks a sample, and all paths are
//! checked only if a loss is suspected: the bucket is empty, or has shown a sign such as a missing sampled record.

use std::collections::BTreeMap;
use std::sync::Arc;

use attic_p2p::collector::RecordLiveness;
use attic_p2p::copies::LogSyncState;
use attic_p2p::ids::{NodeId, RecordId};
use tokio::time::Instant;

use crate::bucket::SharedBucket;
use crate::cluster::context::ClusterContext;
use crate::jobs::bucket::uploader::BucketUploader;
use crate::sys::worker::CpuShare;

/// Checks samples of durable records against the bucket's index. The `BucketIndexer` calls it at each refresh.
pub(super) struct LostPathDetector {
    context: ClusterContext,
    bucket: Arc<SharedBucket>,
    uploader: Arc<BucketUploader>,
    /// The number of the last segment of each keeper's log that was sampled.
    sampled: BTreeMap<NodeId, u64>,
    /// How many packs had vanished (gone, and not deleted by this node) when all records were last scanned.
    vanished_at_last_scan: u64,
    next_count_at: Instant,
}

/// Durable records that the index must have after its next refresh.
pub(super) struct RecordSample {
    records: Vec<RecordId>,
    vanished: u64,
}

impl LostPathDetector {
    pub(super) fn new(
        context: &ClusterContext,
        bucket: &Arc<SharedBucket>,
        uploader: &Arc<BucketUploader>,
    ) -> Self {
        Self {
            context: context.clone(),
            bucket: Arc::clone(bucket),
            uploader: Arc::clone(uploader),
            sampled: BTreeMap::new(),
            vanished_at_last_scan: 0,
            next_count_at: Instant::now(),
        }
    }

    /// Picks the records to check. Call it before a refresh of the index, which must then find all of them. If more
    /// packs have vanished, it adds the records that are missing now. These prove no loss until the refresh has missed
    /// them too, because another keeper may have moved their NARs to new packs.
    pub(super) async fn take_sample(&mut self, keepers: Vec<NodeId>) -> RecordSample {
        let mut records = self.sample_durable(keepers).await;
        let vanished = self.bucket.losses.vanished_packs();
        if vanished != self.vanished_at_last_scan {
            records.extend(self.context.blocking(sample_missing).await);
        }
        RecordSample { records, vanished }
    }

    /// Records a loss if a record of the sample is missing from the index.
    pub(super) async fn check_sample(&mut self, sample: RecordSample) {
        let RecordSample { records, vanished } = sample;
        self.vanished_at_last_scan = vanished;
        if self.bucket.losses.has_loss() || records.is_empty() {
            return;
        }
        let is_any_missing = self
            .context
            .blocking(move |context| records.into_iter().any(|dot| is_missing(context, dot)));
        if is_any_missing.await {
            self.bucket.record_loss().await;
        }
    }

    /// Counts the missing paths if a loss is suspected and the index was rebuilt from a full listing since the last
    /// sign. A keeper also queues them for upload. The pause until the next count grows with this one's time.
    pub(super) async fn count_missing(&mut self) {
        let losses = &self.bucket.losses;
        let begun = Instant::now();
        if !losses.is_suspected() || !losses.is_index_current() || begun < self.next_count_at {
            return;
        }
        let view = self.context.view.clone();
        let bucket = Arc::clone(&self.bucket);
        let count = move |uploader: &BucketUploader| {
            let losses = &bucket.losses;
            let signs = losses.sign_count();
            let missing: Vec<_> = view.paths_missing_in_bucket().collect();
            let named = missing
                .iter()
                .filter_map(|(cache, hash)| view.path(*cache, hash))
                .map(|record| record.info.path.to_string())
                .take(NAMED_MAX);
            losses.record_missing_paths(signs, missing.len() as u64, named.collect());
            // If another sign came during the count, the index is out of date, and the uploads wait for the next count.
            if losses.sign_count() == signs && losses.is_index_current() {
                uploader.enqueue_lost(missing);
            }
        };
        self.uploader.blocking(count).await;
        self.next_count_at = Instant::now() + CpuShare::Unhurried.pause_after(begun.elapsed());
    }

    /// Returns, for each keeper, a record that it has made durable since the last call. If the next refresh does not
    /// find that record, the keeper writes to another bucket, as during a move.
    async fn sample_durable(&mut self, keepers: Vec<NodeId>) -> Vec<RecordId> {
        let mut sampled = std::mem::take(&mut self.sampled);
        let sample = move |context: &ClusterContext| {
            let view = &context.view;
            let mut samples = Vec::new();
            for keeper in keepers {
                let last = view.directory().seq(keeper);
                let before = sampled.insert(keeper, last).unwrap_or(0);
                let first = before.max(last.saturating_sub(SAMPLED_SEGMENTS_MAX)) + 1;
                samples.extend(view.find_durable_record(keeper, first..=last));
            }
            (sampled, samples)
        };
        let (sampled, samples) = self.context.blocking(sample).await;
        self.sampled = sampled;
        samples
    }
}

/// Scans all records, and returns some durable ones whose NAR is missing from the index.
fn sample_missing(context: &ClusterContext) -> Vec<RecordId> {
    let records = context.view.live_records().into_iter();
    records
        .filter(|(dot, is_durable)| *is_durable && is_missing(context, *dot))
        .map(|(dot, _)| dot)
        .take(SAMPLED_MISSING_MAX)
        .collect()
}

/// Returns whether a durable record's NAR is missing from the index. It returns false while logs are still arriving,
/// because they may show that the path was removed on purpose. Blocks on the disk.
fn is_missing(context: &ClusterContext, dot: RecordId) -> bool {
    let view = &context.view;
    let Some(bucket) = &context.bucket else {
        return false;
    };
    view.sync_state() != LogSyncState::CatchingUp
        && view.liveness(dot) == RecordLiveness::Durable
        && view
            .path_at(dot)
            .is_some_and(|record| !bucket.has(&record.manifest))
}

/// The number of missing paths that `status` names.
const NAMED_MAX: usize = 8;
/// These bound a sample: the newest segments that are searched in each log, and the records that seem to be missing.
const SAMPLED_SEGMENTS_MAX: u64 = 32;
const SAMPLED_MISSING_MAX: usize = 1024;
