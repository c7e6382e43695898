//! The caches of the other members, as a source of paths.
//!
//! In a large cluster, a node is not connected to every member, and dials holders on demand.
//!
//! **Trust**: a path's record must be signed by a key of its cache. The record names the NAR's manifest, and every
//! chunk is checked against that as it arrives. A peer that sends a wrong chunk is banned.
//!
//! **Limits**: a lookup takes at most `mesh.deadline`, and as long again if it has to dial a holder. The NAR comes from
//! all connected holders at once ([`chunks`](crate::fetch::source::chunks)).

use std::slice;
use std::sync::Arc;

use attic_p2p::ids::CacheId;
use attic_p2p::link::Reachability;
use attic_p2p::record::PathRecord;
use attic_store::StorePathHash;
use tokio::time::timeout;

use crate::api::diagnosis::MissReason;
use crate::caches::Cache;
use crate::cluster::context::ClusterContext;
use crate::cluster::member::Member;
use crate::cluster::provenance::is_publicly_signed;
use crate::cluster::requests::finder::PathFinder;
use crate::fetch::source::cluster_path::ClusterPathFetcher;
use crate::fetch::source::miss::Miss;
use crate::fetch::source::{LookupFuture, NarQuery, PathSource};
use crate::metrics::Origin;
use crate::sys::task::blocking;

/// Finds the paths that other members have in their caches, for the resolver.
pub(crate) struct PeerSource {
    context: ClusterContext,
    finder: Arc<PathFinder>,
    paths: Arc<ClusterPathFetcher>,
}

impl PeerSource {
    pub(crate) fn new(member: &Member, paths: &Arc<ClusterPathFetcher>) -> Self {
        Self {
            context: member.context.clone(),
            finder: Arc::clone(&member.finder),
            paths: Arc::clone(paths),
        }
    }

    /// Connects to a holder of any of a path's `versions`.
    async fn reach_holder(&self, versions: &[PathRecord]) {
        let holders: Vec<_> = versions
            .iter()
            .flat_map(|record| self.finder.holders_to_dial(&record.info.nar_hash))
            .collect();
        if !holders.is_empty() {
            // A holder that takes longer is awaited like one that has an outage.
            let _ = timeout(
                self.context.lookup_deadline(),
                self.context.network.reach(&holders),
            )
            .await;
        }
    }

    async fn versions(&self, cache: CacheId, hash: StorePathHash) -> Vec<PathRecord> {
        let view = self.context.view.clone();
        blocking(move || view.versions(cache, &hash)).await
    }

    /// Returns the miss for a version whose holders are out of reach, and tries to reconnect to them.
    fn outage(&self, cache: &Cache, record: &PathRecord) -> Miss {
        let context = &self.context;
        let holders = self.finder.candidates(&record.info.nar_hash);
        context.probe(&holders);
        let is_public = || is_publicly_signed(&context.local, cache, &record.info);
        let reachability = context.best_reachability(&holders);
        Miss::outage(MissReason::HoldersUnreachable, reachability, is_public)
    }
}

impl PathSource for PeerSource {
    fn may_know(&self, cache: &Cache, hash: &StorePathHash) -> bool {
        let id = cache.settings.shared_as;
        id.is_some_and(|id| self.finder.may_know(id, *hash))
    }

    fn find_path<'a>(&'a self, cache: &'a Arc<Cache>, hash: StorePathHash) -> LookupFuture<'a> {
        Box::pin(async move {
            // Only a cache that is shared with the cluster has this id.
            let id = cache.settings.shared_as.ok_or(Miss::UNKNOWN)?;
            if self.context.network.is_dialing_on_demand() {
                let announced = || async {
                    let versions = self.versions(id, hash).await;
                    if versions.is_empty() {
                        Err(())
                    } else {
                        Ok(versions)
                    }
                };
                // If this finds nothing during the sync at startup, it waits for the members' records and looks again.
                if let Ok(versions) = self.finder.sync.look_up(announced).await {
                    self.reach_holder(&versions).await;
                }
            }
            match self.finder.find_for_client(id, hash).await {
                Ok(record) => Ok(self.paths.remote(cache, record, Origin::Peer).await),
                Err(MissReason::HoldersUnreachable) => {
                    let versions = self.versions(id, hash).await;
                    let misses = versions.iter().map(|record| self.outage(cache, record));
                    Err(misses.max().unwrap_or(Miss::UNKNOWN))
                }
                Err(reason) => Err(reason.into()),
            }
        })
    }

    fn find_nar<'a>(&'a self, query: &'a NarQuery) -> LookupFuture<'a> {
        Box::pin(async move {
            let finder = &self.finder;
            let id = query.cache.settings.shared_as.ok_or(Miss::UNKNOWN)?;
            let record = finder.find_nar(id, query.nar, query.path).await;
            let record = record.ok_or(Miss::UNKNOWN)?;
            if self.context.network.is_dialing_on_demand() {
                self.reach_holder(slice::from_ref(&record)).await;
            }
            let holders = finder.all_holders(&query.nar);
            if holders.is_empty() {
                return Err(Miss::Absent(MissReason::Undelivered));
            }
            if self.context.best_reachability(&holders) != Reachability::Reachable {
                return Err(self.outage(&query.cache, &record));
            }
            Ok(self
                .paths
                .announced_path(&query.cache, record, Origin::Peer))
        })
    }
}
