//! Adds the path of a downloaded and stored NAR to its cache, and tells the cluster that this node has it.
//!
//! Path records reach this node's `view` of the cluster by gossip. The `finder` can get a record sooner by querying a
//! peer. The `planner` makes the stored paths follow the records, and so deletes a path that has none.

use std::collections::BTreeMap;
use std::sync::Arc;

use attic_p2p::directory::PathStatus;
use attic_p2p::ids::CacheId;
use attic_p2p::record::{NarTag, PathRecord};
use attic_store::{PathInfo, StorePath};

use crate::caches::publish::{PathArrival, Publisher, PushAndUseTimes};
use crate::caches::publish_error::PublishError;
use crate::caches::{Cache, SharedCache};
use crate::cluster::context::ClusterContext;
use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::member::Member;
use crate::cluster::network::path_version::PathVersion;
use crate::sys::batcher::Batcher;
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

/// Joins the replicas for one cache, named by its `serial` and its id, so that they share a commit and a log record.
pub(super) type ReplicaBatcher = Batcher<(u32, CacheId), DownloadedReplica, ()>;

pub(super) struct DownloadedReplica {
    record: Arc<PathRecord>,
    info: PathInfo,
    used_at: u64,
}

impl PathToPublish {
    /// Publishes the path. A failure is only logged, because the NAR was served and can be downloaded again.
    pub(super) async fn publish(self, batcher: &ReplicaBatcher) {
        let Self { cache, info, kind } = self;
        match kind {
            PublicationKind::New(publisher, arrival) => {
                let add = move || {
                    let path = info.path.clone();
                    let mut added = publisher.publish(&cache, vec![info], arrival, None);
                    if let Some(Err(error)) = added.pop() {
                        log_unpublished(&cache, &path, &error);
                    }
                };
                blocking(add).await;
            }
            PublicationKind::Replica {
                record,
                used_at,
                member,
            } => {
                let Some(cache) = SharedCache::from_cache(&cache) else {
                    return;
                };
                let key = (cache.serial, cache.id);
                let replica = DownloadedReplica {
                    record,
                    info,
                    used_at,
                };
                let add = move |replicas: Vec<DownloadedReplica>| async move {
                    let add = move |member: &Member| add_replicas(member, &cache, replicas);
                    member.blocking(add).await;
                };
                batcher.run(key, replica, add).await;
            }
        }
    }
}

fn log_unpublished(cache: &Cache, path: &StorePath, error: &PublishError) {
    let cause = chain(error);
    if let PublishError::NoKey(_)
    | PublishError::Excluded(_)
    | PublishError::Quota(..)
    | PublishError::Duplicate = error
    {
        tracing::debug!(%path, cache = %cache.name, cause, "keep downloaded path");
    } else {
        tracing::warn!(%path, cache = %cache.name, cause, "keep downloaded path");
    }
}

/// Makes this node a holder of paths, and logs those that fail. This blocks on the disk.
fn add_replicas(member: &Member, cache: &SharedCache, replicas: Vec<DownloadedReplica>) {
    let ClusterContext { view, local, .. } = &member.context;
    let id = cache.id;
    let mut records = Vec::new();
    let mut copies = Vec::new();
    for replica in replicas {
        if admit_replica(member, id, &replica.record) {
            let times = PushAndUseTimes {
                pushed_at: replica.record.pushed_at().0,
                used_at: replica.used_at,
            };
            copies.push((replica.info, times));
            records.push(replica.record);
        }
    }
    let mut replaced = BTreeMap::new();
    // `keep_all` stores the paths, with no push of this node (`None`). The closure lets one replace another stored
    // version only if this node is not about to announce that one, and the cluster's records prefer the new one.
    let kept = local.publisher.keep_all(cache, copies, None, |other, new| {
        let hash = new.path.hash();
        replaced.insert(*hash, other.clone());
        !member.announcer.is_pending(id, hash)
            && view
                .path(id, hash)
                .is_some_and(|winner| winner.info.nar_hash == new.nar_hash)
    });
    let mut hashes = Vec::new();
    let mut new_nars = Vec::new();
    for (record, is_new) in records.iter().zip(kept) {
        let path = &record.info.path;
        match is_new {
            Ok(true) => {
                let version = PathVersion::of(&record.info);
                new_nars.push(version.nar);
                // If this node has promised the cluster to keep the old version, that promise now covers the new one.
                if let Some(old) = replaced.remove(path.hash())
                    && let Err(error) = member.promises.transfer_promise(cache, old, version)
                {
                    log_unpublished(cache, path, &PublishError::from(error));
                }
            }
            Ok(false) => {}
            Err(error) => {
                log_unpublished(cache, path, &error);
                continue;
            }
        }
        hashes.push(*path.hash());
    }
    member.announcer.announce_nars(cache, &new_nars);
    // A removal or new signatures that arrived during a download found no stored path, so they are applied now.
    member.planner.plan_changed_paths(id, &hashes);
}

/// Prepares the planner for a replica. Returns false if the path was removed meanwhile, or the node has left its
/// cluster.
fn admit_replica(member: &Member, id: CacheId, record: &PathRecord) -> bool {
    let ClusterContext { view, log, .. } = &member.context;
    let planner = &member.planner;
    let hash = record.info.path.hash();
    let nar = &record.info.nar_hash;
    let is_reported = member.finder.was_found_by_query(record);
    let current = view.version(id, hash, NarTag::of(nar));
    let is_announced = current.is_some_and(|current| current.info.nar_hash == *nar);
    if !(is_announced || is_reported) || log.has_stopped() {
        return false;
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
    true
}
