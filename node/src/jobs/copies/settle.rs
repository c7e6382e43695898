//! Settles the stored paths that could not follow the directory at once, and fetches the builds
//! that outrank this node's.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::copies::Answer;
use attic_p2p::ids::CacheId;
use attic_store::Backoff;

use crate::cluster::caches::apply::Applier;
use crate::cluster::caches::apply::prune::{Pruned, RoomForRival};
use crate::cluster::directory::events::ClusterEvent;
use crate::cluster::directory::view::PathKey;
use crate::cluster::network::path_build::Build;
use crate::cluster::network::query::{HASHES_MAX, KeepRequest};
use crate::cluster::replica::share_error::log_failure;
use crate::cluster::replica::writer::Writes;
use crate::cluster::start::Owners;
use crate::jobs::copies::promiser::Promiser;

pub(super) async fn settle_paths(promiser: Arc<Promiser>, owners: Owners) {
    let events = &promiser.context.events;
    owners.writer.written().await;
    log_failure(owners.applier.blocking(Applier::resume_pruning).await);
    let mut rounds = owners.announcer.unsettled.rounds(events, RETRY);
    loop {
        let mut left = Vec::new();
        for paths in rounds.next().await.chunks(HASHES_MAX) {
            left.extend(settle(&promiser, &owners.applier, paths.to_vec()).await);
        }
        events.send(ClusterEvent::DirectoryApplied);
        rounds.end(left);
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
        let request = KeepRequest {
            cache,
            builds: builds.clone(),
            is_handover: false,
            frontiers: Vec::new(),
        };
        let answers = promiser.answer(promiser.context.me, request).await;
        for (build, answer) in builds.iter().zip(answers) {
            if answer == Answer::NoRoom {
                without_room.push((cache, build.hash));
            }
        }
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
