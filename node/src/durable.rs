//! Keeps the cluster's paths in the bucket.
//!
//! A keeper [writes paths behind](write_behind) into [packs](packing), and records them and the
//! cluster's logs in its [`journal`]. It [collects](collect) the packs that no path needs, and
//! [`scrub`]s the others. Every member with a bucket keeps its [`index`], and reads the [`logs`] there
//! while it does not reach all keepers. [`bucket`](crate::bucket) has the reads that all of these share.

use std::sync::Arc;

use crate::cluster::tasks::ClusterTasks;
use crate::durable::collect::{BucketCollector, PeriodicCollector};
use crate::durable::index::Indexer;
use crate::durable::scrub::Scrubber;
use crate::durable::write_behind::BucketWriter;

pub(crate) mod backlog;
pub(crate) mod check;
pub(crate) mod collect;
pub(crate) mod index;
pub(crate) mod journal;
mod logs;
mod lost_paths;
mod missing_nars;
mod missing_segments;
mod packing;
mod refill;
mod rewrite;
pub(crate) mod scrub;
mod upload_size;
pub(crate) mod wait;
pub(crate) mod write_behind;

/// Starts the jobs of a member that has a bucket.
pub(crate) fn start(tasks: &ClusterTasks, collector: &Arc<BucketCollector>) {
    let writer = &collector.writer;
    tasks.start(Indexer::new(writer));
    tasks.start(BucketWriter::new(writer));
    tasks.start(Scrubber::new(collector));
    tasks.start(PeriodicCollector::new(collector));
}
