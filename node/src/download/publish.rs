//! Publishes the path of a NAR that was downloaded and stored.

use std::sync::Arc;

use attic_p2p::directory::Standing;
use attic_p2p::record::{NarTag, PathRecord};
use attic_store::PathInfo;

use crate::caches::publish::{Arrival, Publisher, Times};
use crate::caches::publish_error::PublishError;
use crate::caches::{Cache, SharedCache};
use crate::cluster::network::context::ClusterContext;
use crate::cluster::network::path_build::Build;
use crate::cluster::paths::planner::Planner;
use crate::cluster::replica::writer::Writes;
use crate::cluster::requests::finder::Finder;
use crate::sys::log::chain;
use crate::sys::task::blocking;

pub(crate) struct Publication {
    pub(crate) cache: Arc<Cache>,
    pub(crate) info: PathInfo,
    pub(crate) kind: PublicationKind,
}

pub(crate) enum PublicationKind {
    /// The path is new to the cache: it is signed and announced.
    New(Publisher, Arrival),
    /// The cluster has a record of the path, and this node becomes one more holder.
    Replica {
        record: Arc<PathRecord>,
        /// The last use of the path, which a copy in the background is not.
        used_at: u64,
        planner: Arc<Planner>,
        finder: Arc<Finder>,
    },
}

impl Publication {
    /// A failure is only logged: the NAR was served, and can be downloaded again.
    pub(super) async fn publish(self) {
        let Publication { cache, info, kind } = self;
        let path = info.path.clone();
        let name = cache.name.clone();
        let published = match kind {
            PublicationKind::New(publisher, arrival) => {
                let publish = move || publisher.publish(&cache, vec![info], arrival);
                blocking(publish).await.into_iter().collect()
            }
            PublicationKind::Replica {
                record,
                used_at,
                planner,
                finder,
            } => {
                let add = move |planner: &Planner| {
                    add_replica(planner, &finder, &cache, &record, info, used_at)
                };
                planner.blocking(add).await
            }
        };
        let Err(error) = published else { return };
        let cause = chain(&error);
        if let PublishError::NoKey(_) | PublishError::Excluded(_) | PublishError::Quota(..) = error
        {
            tracing::debug!(%path, cache = %name, cause, "keep downloaded path");
        } else {
            tracing::warn!(%path, cache = %name, cause, "keep downloaded path");
        }
    }
}

/// Does nothing if the path was removed meanwhile, or the node has left. Blocks on the disk.
fn add_replica(
    planner: &Planner,
    finder: &Finder,
    cache: &Arc<Cache>,
    record: &PathRecord,
    info: PathInfo,
    used_at: u64,
) -> Result<(), PublishError> {
    let ClusterContext { view, local, .. } = &finder.context;
    let Some(cache) = &SharedCache::of(cache) else {
        return Ok(());
    };
    let id = cache.id;
    let hash = record.info.path.hash();
    let nar = &record.info.nar_hash;
    let is_announced = view
        .build(id, hash, NarTag::of(nar))
        .is_some_and(|current| current.info.nar_hash == *nar);
    if !(is_announced || finder.was_found_by_query(record)) || planner.writer().has_stopped() {
        return Ok(());
    }
    if !is_announced {
        // In this order, so that a removal ends the expectation whenever it arrives.
        planner.expected.add((id, *hash));
        let standing = view.standing((id, *hash), nar, record.pushed_at());
        if !matches!(standing, Standing::Unrecorded | Standing::Expired) {
            planner.expected.remove((id, *hash));
        }
    }
    let times = Times {
        pushed_at: record.pushed_at().0,
        used_at,
    };
    let mut replaced = None;
    let is_new = local.publisher.keep(cache, info, (times, None), |other| {
        replaced = Some(other.clone());
        !planner.announcer.is_noted(id, hash)
            && view
                .path(id, hash)
                .is_some_and(|winner| winner.info.nar_hash == *nar)
    })?;
    if is_new {
        planner.announcer.hold(cache, nar);
        if let Some(replaced) = replaced {
            planner
                .promises
                .pass_on(cache, replaced, Build::of(&record.info))?;
        }
    }
    // A removal or new signatures that arrived meanwhile found no row to change.
    planner.follow(id, &[*hash]);
    Ok(())
}
