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

use crate::cluster::tasks::ClusterTasks;
use crate::jobs::bucket::collect::{BucketCollector, PeriodicCollector};
use crate::jobs::bucket::index::BucketIndexer;
use crate::jobs::bucket::scrub::BucketScrubber;
use crate::jobs::bucket::uploader::WriteBehindWorker;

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
mod rewrite;
pub(crate) mod scrub;
mod upload_size;
pub(crate) mod uploader;
pub(crate) mod wait;

pub(crate) fn start(tasks: &ClusterTasks, collector: &Arc<BucketCollector>) {
    let writer = &collector.writer;
    tasks.start_worker(BucketIndexer::new(writer));
    tasks.start_worker(WriteBehindWorker::new(writer));
    tasks.start_worker(BucketScrubber::new(collector));
    tasks.start_worker(PeriodicCollector::new(collector));
}
