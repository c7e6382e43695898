//! Fetches the NARs that a keeper lacks, in the background: a slow one delays no other path.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::record::PathRecord;
use attic_p2p::wire::Priority;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::bucket::backlog::Key;
use crate::cluster::Mesh;
use crate::sys::task::joined;

/// Fetches that run or wait for a permit. Dropping it cancels them.
pub(super) struct Fetches {
    tasks: JoinSet<()>,
    paths: Arc<Mutex<BTreeSet<Key>>>,
    permits: Arc<Semaphore>,
}

impl Fetches {
    pub(super) fn new() -> Fetches {
        Fetches {
            tasks: JoinSet::new(),
            paths: Arc::default(),
            permits: Arc::new(Semaphore::new(RUNNING_MAX)),
        }
    }

    /// Fetches the NAR of a path, unless that is under way, and then returns the path to the backlog.
    pub(super) fn start(&mut self, mesh: &Arc<Mesh>, key: Key, failures: u32) {
        while let Some(done) = self.tasks.try_join_next() {
            joined(done);
        }
        if self.tasks.len() >= TASKS_MAX {
            return mesh.backlog.put_back(key, failures);
        }
        if !self.paths.lock().insert(key) {
            return;
        }
        let (mesh, paths) = (Arc::clone(mesh), Arc::clone(&self.paths));
        let permits = Arc::clone(&self.permits);
        self.tasks.spawn(async move {
            let _permit = permits.acquire().await;
            let record = mesh.blocking(move |mesh| mesh.view.path(key.0, &key.1));
            let has_failed = match record.await {
                Some(record) => !fetch(&mesh, Arc::new(record)).await,
                None => false,
            };
            paths.lock().remove(&key);
            if has_failed {
                mesh.backlog.put_back(key, failures);
            } else {
                mesh.backlog.add(key);
            }
        });
    }

    /// Waits until no fetch is left. Dropping the future stops none.
    pub(super) async fn finish(&mut self) {
        while let Some(done) = self.tasks.join_next().await {
            joined(done);
        }
    }
}

/// Fetches the NAR of a path. Returns whether it arrived.
pub(super) async fn fetch(mesh: &Mesh, record: Arc<PathRecord>) -> bool {
    match mesh.fetch(record, Priority::Background) {
        Ok(flight) => matches!(timeout(FETCH_MAX, flight.landed()).await, Ok(Ok(_))),
        Err(_) => false,
    }
}

/// NARs that are fetched at once.
const RUNNING_MAX: usize = 8;
/// Fetches in all. Further paths stay in the backlog.
const TASKS_MAX: usize = 10_000;
const FETCH_MAX: Duration = Duration::from_secs(30 * 60);
