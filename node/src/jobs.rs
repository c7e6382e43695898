//! The background jobs that copy paths between members, expire and collect unused paths, sign paths with new keys, and
//! maintain this node's membership. The jobs that use the bucket are in [`durable`](crate::durable).

use std::sync::Arc;

use tokio::time::Instant;

use crate::jobs::attach::Attacher;
use crate::jobs::gc::collect::{Collector, Maintainer, UsePublisher};
use crate::jobs::keys::resign::Resigner;
use crate::jobs::keys::retire::KeyRetirer;
use crate::jobs::state::Jobs;
use crate::sys::worker::Workers;

pub(crate) mod attach;
pub(crate) mod copies;
pub(crate) mod gc;
pub(crate) mod guard;
pub(crate) mod history;
pub(crate) mod keys;
pub(crate) mod member;
pub(crate) mod state;
pub(crate) mod traffic;

/// Starts the jobs that every node runs, whether or not it is in a cluster.
pub(crate) fn start(jobs: &Arc<Jobs>, workers: &mut Workers) {
    workers.spawn(Collector::new(Arc::clone(jobs)));
    workers.spawn(UsePublisher {
        jobs: Arc::clone(jobs),
        schedule: Arc::default(),
    });
    workers.spawn(Maintainer(Arc::clone(&jobs.local)));
    workers.spawn(traffic::TrafficSaver(Arc::clone(&jobs.local)));
    workers.spawn(Attacher {
        jobs: Arc::clone(jobs),
        rested_at: Instant::now(),
    });
    workers.spawn(KeyRetirer(Arc::clone(jobs)));
    workers.spawn(Resigner {
        jobs: Arc::clone(jobs),
        scans: Default::default(),
    });
}
