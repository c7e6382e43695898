//! The background jobs.
//!
//! `bucket` makes paths durable, and collects the bucket.
//! `copies` copies paths between members, and `eviction_guard` protects those copies. `gc` frees unused paths, and
//! `history` remembers its results. `attach` links uploaded build logs to their paths. `keys` follows key rotations,
//! `member` maintains this node's membership, and `traffic` saves statistics. `context` has the handles that jobs
//! share.

use std::sync::Arc;

use tokio::time::Instant;

use crate::jobs::attach::AttachmentLinker;
use crate::jobs::context::JobContext;
use crate::jobs::gc::collect::{PathUseAnnouncer, StoreCollector, StoreMaintainer};
use crate::jobs::keys::resign::PathResigner;
use crate::jobs::keys::retire::KeyRetirer;
use crate::sys::worker::WorkerSet;

pub(crate) mod attach;
pub(crate) mod bucket;
pub(crate) mod context;
pub(crate) mod copies;
pub(crate) mod eviction_guard;
pub(crate) mod gc;
pub(crate) mod history;
pub(crate) mod keys;
pub(crate) mod member;
pub(crate) mod traffic;

/// Starts the jobs that every node runs, whether or not it is in a cluster.
pub(crate) fn start(jobs: &Arc<JobContext>, workers: &mut WorkerSet) {
    workers.spawn(StoreCollector::new(Arc::clone(jobs)));
    workers.spawn(PathUseAnnouncer {
        jobs: Arc::clone(jobs),
        schedule: Arc::default(),
    });
    workers.spawn(StoreMaintainer(Arc::clone(&jobs.local)));
    workers.spawn(traffic::TrafficSaver(Arc::clone(&jobs.local)));
    workers.spawn(AttachmentLinker {
        jobs: Arc::clone(jobs),
        next_run_at: Instant::now(),
    });
    workers.spawn(KeyRetirer(Arc::clone(jobs)));
    workers.spawn(PathResigner {
        jobs: Arc::clone(jobs),
        scans: Default::default(),
    });
}
