//! Makes the cluster's paths durable by storing them in the S3 bucket, where they survive the loss of all nodes.
//!
//! A keeper [uploads](uploader) its [`backlog`] of paths as [packs](packing), and clients can [`wait`] for that. Its
//! [`journal`] lists the packs and has a copy of the logs.
//!
//! A keeper also [collects](collect) the packs that no path needs, once the server has passed a [`check`], and
//! [`scrub`]s the others for corruption. `lost_paths`, `reupload_list` and `rewrite` detect, list and repair losses.
//!
//! Every member with a bucket maintains an [`index`] of it. While some keepers are unreachable, it reads the
//! [logs](journal_logs) from it, buffered in `missing_segments`. The shared reads are in [`bucket`](crate::bucket).

use std::sync::Arc;

use crate::cluster::member::Member;
use crate::fetch::source::cluster_path::ClusterPathFetcher;
use crate::jobs::bucket::backlog::UploadBacklog;
use crate::jobs::bucket::check::BucketChecker;
use crate::jobs::bucket::collect::{BucketCollector, PeriodicCollector};
use crate::jobs::bucket::index::BucketIndexer;
use crate::jobs::bucket::scrub::BucketScrubber;
use crate::jobs::bucket::uploader::{BucketUploader, WriteBehindWorker};
use crate::jobs::history::GcHistory;

pub(crate) mod backlog;
pub(crate) mod check;
pub(crate) mod collect;
pub(crate) mod index;
pub(crate) mod journal;
pub(crate) mod journal_logs;
mod lost_paths;
mod missing_segments;
mod nar_downloader;
mod packing;
mod reupload_list;
pub(crate) mod scrub;
mod upload_size;
pub(crate) mod uploader;
pub(crate) mod wait;

/// The bucket's jobs that requests and events call. They exist on every member with a bucket.
pub(crate) struct BucketJobs {
    pub(crate) backlog: Arc<UploadBacklog>,
    pub(crate) uploader: Arc<BucketUploader>,
    pub(crate) collector: Arc<BucketCollector>,
}

impl BucketJobs {
    /// Starts the workers too. Returns `None` without a bucket.
    pub(crate) fn start(
        member: &Arc<Member>,
        paths: &Arc<ClusterPathFetcher>,
        checker: &Arc<BucketChecker>,
        history: &Arc<GcHistory>,
    ) -> Option<Self> {
        let context = &member.context;
        let bucket = context.bucket.as_ref()?;
        let backlog = Arc::new(UploadBacklog::default());
        let uploader = Arc::new(BucketUploader::new(member, bucket, &backlog, paths));
        let collector =
            BucketCollector::new(context, bucket, &backlog, &uploader, checker, history);
        let collector = Arc::new(collector);
        let tasks = &context.tasks;
        tasks.start_worker(BucketIndexer::new(member, bucket, &backlog, &uploader));
        tasks.start_worker(WriteBehindWorker::new(&uploader));
        tasks.start_worker(BucketScrubber::new(context, bucket, &collector));
        tasks.start_worker(PeriodicCollector::new(&collector));
        Some(Self {
            backlog,
            uploader,
            collector,
        })
    }
}
