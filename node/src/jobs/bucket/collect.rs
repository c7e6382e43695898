//! Deletes the packs in the bucket that no live path needs, on request and every `gc.interval`. Only a keeper does so.
//! It learns from the journals which packs each path needs.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::ids::RecordId;
use attic_store::bucket::BucketError;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::api::ErrorKind;
use crate::api::bucket::{BucketGcReply, BucketGcRequest};
use crate::api::failure::Failure;
use crate::bucket::SharedBucket;
use crate::cluster::context::ClusterContext;
use crate::cluster::paths::promises::bucket_copies::find_in_bucket;
use crate::jobs::bucket::backlog::{UploadBacklog, WriteError};
use crate::jobs::bucket::check::{BucketChecker, bucket_failure, collection_failure};
use crate::jobs::bucket::collect::journal_cache::JournalCache;
use crate::jobs::bucket::collect::run::{CollectError, CollectionRun};
use crate::jobs::bucket::uploader::BucketUploader;
use crate::jobs::gc::collect::POLL_INTERVAL;
use crate::jobs::gc::retention::ExpiredPathSet;
use crate::jobs::history::GcHistory;
use crate::sys::clock::until_next_second;
use crate::sys::log::chain;
use crate::sys::worker::Worker;

mod dead_packs;
mod journal_cache;
mod run;

/// Collects the bucket's garbage, for the `gc` command, the [`PeriodicCollector`] and the repair of damaged packs.
///
/// Only one run happens at a time. It deletes no pack unless the [`BucketChecker`] has confirmed that the S3 server
/// keeps the guarantees that safe deletion relies on.
pub(crate) struct BucketCollector {
    context: ClusterContext,
    bucket: Arc<SharedBucket>,
    backlog: Arc<UploadBacklog>,
    uploader: Arc<BucketUploader>,
    checker: Arc<BucketChecker>,
    history: Arc<GcHistory>,
    /// A run holds this lock from start to end.
    journals: tokio::sync::Mutex<JournalCache>,
}

impl BucketCollector {
    pub(crate) fn new(
        context: &ClusterContext,
        bucket: &Arc<SharedBucket>,
        backlog: &Arc<UploadBacklog>,
        uploader: &Arc<BucketUploader>,
        checker: &Arc<BucketChecker>,
        history: &Arc<GcHistory>,
    ) -> Self {
        Self {
            context: context.clone(),
            bucket: Arc::clone(bucket),
            backlog: Arc::clone(backlog),
            uploader: Arc::clone(uploader),
            checker: Arc::clone(checker),
            history: Arc::clone(history),
            journals: Default::default(),
        }
    }

    /// Deletes unreferenced data and records the result. A run with `stops` (reasons to delete nothing) has failed.
    pub(crate) async fn collect(
        self: &Arc<Self>,
        request: BucketGcRequest,
    ) -> Result<BucketGcReply, Failure> {
        let outcome = self.collect_once(request, HashSet::new()).await;
        if request.dry_run {
            return outcome;
        }
        self.history.record_bucket_run(outcome.as_ref());
        let gc = &self.context.local.metrics.gc;
        match &outcome {
            Ok(reply) if reply.stops.is_empty() => gc.bucket_runs.inc(),
            _ => gc.bucket_failures.inc(),
        };
        if let Ok(reply) = &outcome {
            gc.bucket_deleted_packs.inc_by(reply.deleted.count);
            gc.bucket_freed_bytes.inc_by(reply.deleted.bytes);
        }
        outcome
    }

    /// Queues the broken paths, whose packs are gone or damaged, for upload. Returns false if the search failed or this
    /// node has not opened its journal yet. The caller must then try again later.
    pub(super) async fn requeue_broken_paths(&self) -> bool {
        let run = self.new_run(BucketGcRequest::default(), HashSet::new());
        let broken = match run
            .find_broken_paths(&mut *self.journals.lock().await)
            .await
        {
            Ok(broken) if broken.is_empty() => return true,
            Ok(broken) => broken,
            Err(error) => {
                tracing::debug!(cause = chain(&error), "look for lost paths in the bucket");
                return false;
            }
        };
        // Looks the paths up, and records a data loss if one is not found in full. As a side effect, the lookup drops
        // vanished packs from this node's index of the bucket, which reveals paths that have lost only some chunks.
        let examined = &broken[..broken.len().min(EXAMINED_MAX)];
        let found = find_in_bucket(&self.context, examined.to_vec(), &mut BTreeSet::new()).await;
        if found.is_ok_and(|found| found.len() < examined.len()) {
            self.bucket.record_loss().await;
        }
        self.uploader
            .blocking(move |uploader| uploader.enqueue_lost(broken))
            .await
    }

    fn new_run(&self, request: BucketGcRequest, gone: HashSet<RecordId>) -> CollectionRun<'_> {
        CollectionRun {
            context: &self.context,
            bucket: &self.bucket,
            uploader: &self.uploader,
            checker: &self.checker,
            request,
            gone,
        }
    }

    /// Reports what a collection would delete if the paths in `without` were gone. A path exists as long as a record in
    /// a log announces it, so those records are treated as removed.
    pub(crate) async fn dry_run(
        self: &Arc<Self>,
        force: bool,
        without: ExpiredPathSet,
    ) -> Result<BucketGcReply, Failure> {
        let gone = self.context.blocking(move |context| {
            let ClusterContext { local, view, .. } = context;
            let records = without.iter().filter_map(|(cache, path)| {
                // Only a cache that is shared with the cluster has a cluster-wide id, and log records.
                let id = local.caches.find(cache.as_str())?.settings.shared_as?;
                Some(view.dots(id, path))
            });
            records.flatten().collect()
        });
        let dry_run = true;
        let request = BucketGcRequest { dry_run, force };
        self.collect_once(request, gone.await).await
    }

    /// Probes the bucket and runs one collection, in which the log records in `gone` count as removed.
    async fn collect_once(
        self: &Arc<Self>,
        request: BucketGcRequest,
        gone: HashSet<RecordId>,
    ) -> Result<BucketGcReply, Failure> {
        let started = Instant::now();
        let bucket = &self.bucket;
        match timeout(PROBE_TIMEOUT, bucket.probe()).await {
            Err(_) => {
                let name = &bucket.name;
                let message = format!("{name} does not answer; `attic-node status` has the cause");
                return Err(Failure::new(ErrorKind::BucketFailed, message));
            }
            Ok(Err(error @ BucketError::Unreachable { .. })) => return Err(bucket_failure(&error)),
            // Any response shows that the bucket is reachable, even an error.
            Ok(_) => {}
        }
        let (done, collected) = oneshot::channel();
        let collector = Arc::clone(self);
        // The run has its own task, so that it continues if the request is cancelled.
        self.context.tasks.spawn(async move {
            let journals = &mut collector.journals.lock().await;
            drop(done.send(collector.new_run(request, gone).collect(journals).await));
        });
        let collected = collected.await;
        let millis = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let conflict = match collected {
            Ok(Ok(reply)) => return Ok(BucketGcReply { millis, ..reply }),
            Ok(Err(error @ CollectError::NotReady)) => {
                let write_error = self.backlog.progress().error;
                write_error.unwrap_or_else(|| error.to_string())
            }
            Ok(Err(CollectError::Check(failure))) => return Err(failure),
            Ok(Err(error @ CollectError::Behind(_))) => error.to_string(),
            Ok(Err(
                CollectError::Bucket(error) | CollectError::Write(WriteError::Bucket(error)),
            )) => return Err(collection_failure(&error)),
            Ok(Err(error)) => return Err(bucket_failure(&error)),
            Err(_) => "the node has left the cluster or is stopping".to_owned(),
        };
        Err(Failure::new(ErrorKind::Conflict, conflict))
    }
}

/// The worker that collects every `gc.interval` while this node is a keeper. The [`GcHistory`] shows its failures.
pub(super) struct PeriodicCollector {
    collector: Arc<BucketCollector>,
    due: Instant,
}

impl PeriodicCollector {
    pub(super) fn new(collector: &Arc<BucketCollector>) -> Self {
        Self {
            due: Instant::now() + collector.context.local.config.gc.interval,
            collector: Arc::clone(collector),
        }
    }
}

impl Worker for PeriodicCollector {
    type Error = !;

    fn name(&self) -> &'static str {
        "bucket collector"
    }

    async fn step(&mut self) -> Result<Duration, !> {
        let collector = &self.collector;
        let context = &collector.context;
        if !context.is_keeper() {
            collector.history.set_next_bucket_run(None);
            return Ok(until_next_second());
        }
        if Instant::now() >= self.due {
            log_outcome(collector.collect(BucketGcRequest::default()).await);
            self.due = Instant::now() + context.local.config.gc.interval;
        }
        let pause = self.due.saturating_duration_since(Instant::now());
        collector.history.set_next_bucket_run(Some(pause));
        Ok(pause.min(POLL_INTERVAL))
    }
}

fn log_outcome(outcome: Result<BucketGcReply, Failure>) {
    match outcome {
        Ok(reply) if !reply.stops.is_empty() => {
            tracing::warn!(stops = ?reply.stops, "garbage stays in the bucket");
        }
        Ok(reply) => tracing::info!(
            packs = reply.packs.count,
            deleted = reply.deleted.count,
            freed_bytes = reply.deleted.bytes,
            "collected the bucket"
        ),
        Err(failure) => tracing::warn!(%failure, "the bucket was not collected"),
    }
}

const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of broken paths that are looked up in the bucket, so that `status` can name them.
const EXAMINED_MAX: usize = 4096;
