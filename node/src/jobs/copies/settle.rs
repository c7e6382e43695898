//! Settles the stored paths that could not follow the directory at once, and fetches the builds
//! that outrank this node's.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::CacheId;
use attic_store::{Backoff, StoreError};

use crate::cluster::caches::apply::Applier;
use crate::cluster::caches::apply::prune::{Pruned, RoomForRival};
use crate::cluster::directory::events::ClusterEvent;
use crate::cluster::directory::view::PathKey;
use crate::cluster::network::path_build::Build;
use crate::cluster::network::query::HASHES_MAX;
use crate::cluster::paths::rounds::{Round, Rounds};
use crate::cluster::replica::share_error::log_failure;
use crate::cluster::replica::writer::Writes;
use crate::cluster::start::Owners;
use crate::jobs::copies::promiser::Promiser;
use crate::sys::worker::Worker;

pub(super) struct Settler {
    promiser: Arc<Promiser>,
    owners: Owners,
    rounds: Rounds,
    /// Set until the paths that the last run left unsettled are found.
    needs_scan: bool,
}

impl Settler {
    pub(super) fn new(promiser: &Arc<Promiser>, owners: &Owners) -> Settler {
        Settler {
            rounds: Rounds::new(&promiser.context.events, RETRY),
            promiser: Arc::clone(promiser),
            owners: owners.clone(),
            needs_scan: true,
        }
    }
}

impl Worker for Settler {
    type Error = StoreError;

    fn name(&self) -> &'static str {
        "settler of paths"
    }

    async fn step(&mut self) -> Result<Duration, StoreError> {
        let Owners {
            writer,
            applier,
            announcer,
            ..
        } = &self.owners;
        let queue = &announcer.unsettled;
        let mut scanned = Ok(());
        if self.needs_scan {
            writer.written().await;
            scanned = applier.blocking(Applier::resume_pruning).await;
            self.needs_scan = scanned.is_err();
        }
        let round = Round::begin(queue);
        let mut left = Vec::new();
        for paths in round.paths().chunks(HASHES_MAX) {
            left.extend(settle(&self.promiser, applier, paths.to_vec()).await);
        }
        self.promiser
            .context
            .events
            .send(ClusterEvent::DirectoryApplied);
        let pause = self.rounds.end(queue, round, left);
        if queue.take_scan() {
            announcer.prune_due.notify_one();
        }
        scanned.map(|()| pause)
    }

    async fn woken(&mut self) {
        self.rounds.woken(&self.owners.announcer.unsettled).await;
    }
}

/// Returns the paths that have to be looked at again.
async fn settle(
    promiser: &Arc<Promiser>,
    applier: &Arc<Applier>,
    paths: Vec<PathKey>,
) -> Vec<PathKey> {
    let left = prune(applier, paths, RoomForRival::Untried).await;
    let mut rivals: BTreeMap<CacheId, Vec<Build>> = BTreeMap::new();
    for ((cache, _), pruned) in &left {
        if let Pruned::Outranked(rival) = pruned {
            rivals.entry(*cache).or_default().push(*rival);
        }
    }
    let mut without_room = Vec::new();
    for (cache, builds) in rivals {
        let too_large = promiser.fetch_copies(cache, builds).await;
        without_room.extend(too_large.iter().map(|build| (cache, build.hash)));
    }
    prune(applier, without_room, RoomForRival::Lacking).await;
    left.into_keys().collect()
}

async fn prune(
    applier: &Arc<Applier>,
    paths: Vec<PathKey>,
    room: RoomForRival,
) -> BTreeMap<PathKey, Pruned> {
    let pruning = applier.blocking(move |applier| {
        let mut left = BTreeMap::new();
        for path in paths {
            match log_failure(applier.try_prune(path, room)).unwrap_or(Pruned::Undecided) {
                Pruned::Kept | Pruned::Deleted => {}
                pruned => _ = left.insert(path, pruned),
            }
        }
        left
    });
    pruning.await
}

const RETRY: Backoff = Backoff {
    first: Duration::from_millis(250),
    max: Duration::from_secs(30),
};
