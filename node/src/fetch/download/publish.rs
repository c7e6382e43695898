//! Adds the path of a downloaded and stored NAR to its cache, and tells the cluster that this node has it.
//!
//! Path records reach this node's `view` of the cluster by gossip. The `finder` can get a record sooner by querying a
//! peer. The `planner` makes the stored paths follow the records, and so deletes a path that has none.

use std::sync::Arc;

use attic_p2p::directory::PathStatus;
use attic_p2p::record::{NarTag, PathRecord};
use attic_store::PathInfo;

use crate::caches::publish::{PathArrival, Publisher, PushAndUseTimes};
use crate::caches::publish_error::PublishError;
use crate::caches::{Cache, SharedCache};
use crate::cluster::context::ClusterContext;
use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::member::Member;
use crate::cluster::network::path_version::PathVersion;
use crate::sys::log::chain;
use crate::sys::task::blocking;

/// A path that is to be added to a cache. Its source describes it, and the download's task publishes it.
pub(crate) struct PathToPublish {
    pub(crate) cache: Arc<Cache>,
    pub(crate) info: PathInfo,
    pub(crate) kind: PublicationKind,
}

pub(crate) enum PublicationKind {
    /// The path is new to the cache, so it is signed and announced. `PathArrival` tells where it came from.
    New(Publisher, PathArrival),
    /// The cluster has a record of the path, and this node becomes one more holder.
    Replica {
        record: Arc<PathRecord>,
        /// The time of the path's last use. A copy in the background does not count as a use.
        used_at: u64,
        member: Arc<Member>,
    },
}

impl PathToPublish {
    /// Publishes the path. A failure is only logged, because the NAR was served and can be downloaded again.
    pub(super) async fn publish(self) {
        let Self { cache, info, kind } = self;
        let path = info.path.clone();
        let name = cache.name.clone();
        let published = match kind {
            PublicationKind::New(publisher, arrival) => {
                let added = blocking(move || publisher.publish(&cache, vec![info], arrival, None));
                added.await.into_iter().collect()
            }
            PublicationKind::Replica {
                record,
                used_at,
                member,
            } => {
                let add =
                    move |member: &Member| add_replica(member, &cache, &record, info, used_at);
                member.blocking(add).await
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

/// Makes this node a holder of a path, unless the path was removed meanwhile or the node has left its cluster.
/// This blocks on the disk.
fn add_replica(
    member: &Member,
    cache: &Arc<Cache>,
    record: &PathRecord,
    info: PathInfo,
    used_at: u64,
) -> Result<(), PublishError> {
    let ClusterContext {
        view, local, log, ..
    } = &member.context;
    let planner = &member.planner;
    let Some(cache) = &SharedCache::from_cache(cache) else {
        return Ok(());
    };
    let id = cache.id;
    let hash = record.info.path.hash();
    let nar = &record.info.nar_hash;
    let is_reported = member.finder.was_found_by_query(record);
    let current = view.version(id, hash, NarTag::of(nar));
    let is_announced = current.is_some_and(|current| current.info.nar_hash == *nar);
    if !(is_announced || is_reported) || log.has_stopped() {
        return Ok(());
    }
    if !is_announced {
        // Only a query has found the record, so the planner must spare the path until gossip brings it. The wait ends
        // if the view has a record or a removal on request by now. Checking after the `insert` misses none in between.
        planner.expected_records.insert((id, *hash));
        let status = view.status((id, *hash), nar, record.pushed_at());
        if !matches!(status, PathStatus::Unrecorded | PathStatus::Expired) {
            planner.expected_records.remove(&(id, *hash));
        }
    }
    let times = PushAndUseTimes {
        pushed_at: record.pushed_at().0,
        used_at,
    };
    let mut replaced = None;
    // `keep` stores the path, with no push of this node (`None`). The closure lets it replace another stored version
    // only if this node is not about to announce that one, and the cluster's records prefer the new one.
    let is_new = local.publisher.keep(cache, info, (times, None), |other| {
        replaced = Some(other.clone());
        !member.announcer.is_pending(id, hash)
            && view
                .path(id, hash)
                .is_some_and(|winner| winner.info.nar_hash == *nar)
    })?;
    if is_new {
        member.announcer.announce_nar(cache, nar);
        if let Some(replaced) = replaced {
            // If this node has promised the cluster to keep the old version, that promise now covers the new one.
            member
                .promises
                .transfer_promise(cache, replaced, PathVersion::of(&record.info))?;
        }
    }
    // A removal or new signatures that arrived during the download found no stored path, so they are applied now.
    planner.plan_changed_paths(id, &[*hash]);
    Ok(())
}
