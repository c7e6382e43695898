//! The background jobs.
//!
//! `bucket` makes paths durable, and collects the bucket.
//! `copies` copies paths between members, and `eviction_guard` protects those copies. `gc` frees unused paths, and
//! `history` remembers its results. `attach` links uploaded build logs to their paths. `keys` follows key rotations,
//! `member` maintains this node's membership, and `traffic` saves statistics. `context` has the handles that jobs
//! share.
//!
//! # Adding a job
//!
//! [`StoreMaintainer`] is a small example, and `CertificateRenewer` in `jobs/member/renewal.rs` queries other members.
//! Files are below `node/src/`.
//!
//! 1. Implement `Worker`, from `sys/worker.rs`. `step` does a bounded amount of work, and returns the time until the
//!    next step. `woken` can end that sleep early, as at a `ClusterEvent`. The first step runs at once, perhaps before
//!    any member is connected.
//! 2. Start it beside the other jobs of its subject. For one that every node runs, add a line to [`start`]. For one
//!    that needs a cluster, add one to [`member::start`]. That one is dropped in the middle of a step when the node
//!    leaves or stops. `ClusterTasks::spawn_once` is not for jobs: it runs the few tasks that own a channel, and so
//!    cannot begin again.
//! 3. If others hand the job work, keep it in a `WorkQueue`, from `sys/work_queue.rs`. When `take_scan` is true, find
//!    the work by a scan.
//! 4. If the job deletes something because of its age, call `may_delete` in `cluster/deletion.rs` first.
//!
//! Return errors from `step`, and write no retry. A step that fails or panics is logged, and repeated after a growing
//! pause. `status` shows a panic at once, and an error from its second time in a row. So return no error because a peer
//! is away.
//!
//! Take the time from `tokio::time`, so that a test can pause the clock, as those in `sys/worker.rs` do.
//!
//! A new rule for a path needs no job. Add its input to `PathPlanInputs` and its action to `plan`, both in
//! `attic_p2p::copies`. Nor does a local copy of something in the logs, such as a setting. Give it an `ApplyStep` in
//! `cluster/caches/steps.rs`.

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
