//! Keeps the cluster's paths in the bucket.
//!
//! A keeper [writes paths behind](write_behind) into [packs](packing), and records them and the
//! cluster's logs in its [`journal`]. It [collects](collect) the packs that no path needs, and
//! [`scrub`]s the others. Every member with a bucket keeps its [`index`].
//! [`bucket`](crate::bucket) has the reads that all of these share.

use std::sync::Arc;

use crate::cluster::tasks::ClusterTasks;
use crate::durable::collect::BucketCollector;
use crate::durable::write_behind::WriteBehind;

pub(crate) mod backlog;
pub(crate) mod check;
pub(crate) mod collect;
pub(crate) mod index;
pub(crate) mod journal;
mod missing_nars;
mod packing;
pub(crate) mod scrub;
mod upload_size;
pub(crate) mod wait;
pub(crate) mod write_behind;

/// Starts the jobs of a member that has a bucket.
pub(crate) fn start(tasks: &ClusterTasks, collector: &Arc<BucketCollector>) {
    let writer = &collector.writer;
    tasks.spawn_loop("bucket indexer", writer.clone(), |writer| {
        index::update_index(
            writer.bucket.clone(),
            writer.context.clone(),
            writer.backlog.clone(),
        )
    });
    tasks.spawn_loop("bucket writer", writer.clone(), WriteBehind::run);
    tasks.spawn_loop("bucket scrubber", collector.clone(), scrub::scrub);
    tasks.spawn_loop(
        "bucket collector",
        collector.clone(),
        BucketCollector::run_periodically,
    );
}
