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
use crate::cluster::paths::announce::PathAnnouncer;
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
        announcer: Arc<PathAnnouncer>,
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
                announcer,
                finder,
            } => {
                let add = move |announcer: &PathAnnouncer| {
                    add_replica(announcer, &finder, &cache, &record, info, used_at)
                };
                announcer.blocking(add).await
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
    announcer: &PathAnnouncer,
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
    if !(is_announced || finder.was_found_by_query(record)) || announcer.writer.has_stopped() {
        return Ok(());
    }
    let times = Times {
        pushed_at: record.pushed_at().0,
        used_at,
    };
    let mut replaced = None;
    let is_new = local.publisher.keep(cache, info, (times, None), |other| {
        replaced = Some(other.clone());
        !announcer.is_noted(id, hash)
            && view
                .path(id, hash)
                .is_some_and(|winner| winner.info.nar_hash == *nar)
    })?;
    if is_new {
        announcer.hold(cache, nar);
        if let Some(replaced) = replaced {
            announcer
                .promises
                .pass_on(cache, replaced, Build::of(&record.info))?;
        }
    }
    // A removal or new signatures that arrived meanwhile found no row to change.
    let Some(row) = local.store.path(&cache.name, hash)? else {
        return Ok(());
    };
    if view
        .plain_record(id, hash)
        .is_some_and(|current| current.info == record.info)
    {
        return Ok(());
    }
    match announcer.standing(id, &row) {
        Standing::Alive(newest) if newest.info.signatures != record.info.signatures => {
            local.publisher.follow(cache, &newest.info)?;
        }
        Standing::Removed => {
            announcer.delete_row(cache, &row, &Standing::Removed)?;
        }
        Standing::Replaced(..) => announcer.unsettled.add((id, *hash)),
        _ => {}
    }
    Ok(())
}
