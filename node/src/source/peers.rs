//! The caches of the other members, as a source of paths.
//!
//! Members announce their paths in *records*. A *holder* is a member that stores a NAR. In a large cluster, a node is
//! not connected to every member, and dials holders on demand.
//!
//! **Trust**: a path's record must be signed by a key of its cache. The record names the NAR's manifest (its list of
//! chunks), and every chunk is checked against that as it arrives. A peer that sends a wrong chunk is banned.
//!
//! **Limits**: a lookup takes at most `mesh.deadline`, plus the time that a large cluster takes to dial a holder. The
//! NAR comes from all connected holders at once ([`chunks`](crate::source::chunks)).

use std::slice;
use std::sync::Arc;

use attic_p2p::ids::CacheId;
use attic_p2p::link::Reachability;
use attic_p2p::record::PathRecord;
use attic_store::StorePathHash;
use tokio::time::timeout;

use crate::api::diagnosis::MissReason;
use crate::caches::Cache;
use crate::cluster::directory::provenance::{is_publicly_signed, is_upstream};
use crate::cluster::requests::finder::PathFinder;
use crate::metrics::Origin;
use crate::source::cluster_path::ClusterPathFetcher;
use crate::source::miss::Miss;
use crate::source::{LookupFuture, NarQuery, PathSource, RemotePath, SearchScope};
use crate::sys::task::blocking;

/// Finds the paths that other members have in their caches, for the resolver.
pub(crate) struct PeerSource {
    pub(crate) finder: Arc<PathFinder>,
    pub(crate) paths: Arc<ClusterPathFetcher>,
}

impl PeerSource {
    /// Connects to a holder of any of a path's `versions` (records with different NARs). It waits beyond the lookup's
    /// deadline only if the path has no other source.
    async fn reach_holder(&self, cache: &Cache, versions: &[PathRecord]) {
        let context = &self.finder.context;
        let holders: Vec<_> = versions
            .iter()
            .flat_map(|record| self.finder.holders_to_dial(&record.info.nar_hash))
            .collect();
        if holders.is_empty() {
            return;
        }
        let reach = || context.network.reach(&holders);
        if timeout(self.finder.deadline, reach()).await.is_ok() {
            return;
        }
        // If an upstream cache or the S3 bucket (`is_durable`) has the path, Nix must not wait for an offline member.
        let is_elsewhere = |record: &PathRecord| {
            let hash = *record.info.path.hash();
            is_upstream(&context.local, cache, &record.info)
                || (context.local.bucket.get().is_some()
                    && context.view.is_durable(record.cache, hash))
        };
        if !versions.iter().any(is_elsewhere) {
            reach().await;
        }
    }

    async fn versions(&self, cache: CacheId, hash: StorePathHash) -> Vec<PathRecord> {
        let view = self.finder.context.view.clone();
        blocking(move || view.versions(cache, &hash)).await
    }

    /// Returns the miss for a version whose holders are out of reach, and tries to reconnect to them.
    fn outage(&self, cache: &Cache, record: &PathRecord) -> Miss {
        let context = &self.finder.context;
        let holders = self.finder.candidates(&record.info.nar_hash);
        context.probe(&holders);
        let is_public = || is_publicly_signed(&context.local, cache, &record.info);
        let reachability = context.best_reachability(&holders);
        Miss::outage(MissReason::HoldersUnreachable, reachability, is_public)
    }
}

impl PathSource for PeerSource {
    fn find_path<'a>(&'a self, cache: &'a Arc<Cache>, hash: StorePathHash) -> LookupFuture<'a> {
        Box::pin(async move {
            // Only a cache that is shared with the cluster has this id.
            let id = cache.settings.shared_as.ok_or(Miss::UNKNOWN)?;
            if self.finder.context.network.is_dialing_on_demand() {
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
                    self.reach_holder(cache, &versions).await;
                }
            }
            match self.finder.find_path(id, hash).await {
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

    /// Finds a NAR with a holder that responds. When all other sources have missed (`LastResort`), it also queries the
    /// peers. If no holder is known even then, a download may wait a few seconds for an announcement.
    fn find_nar<'a>(&'a self, query: &'a NarQuery, scope: SearchScope) -> LookupFuture<'a> {
        Box::pin(async move {
            let finder = &self.finder;
            let id = query.cache.settings.shared_as.ok_or(Miss::UNKNOWN)?;
            let mut record = finder.find_nar(id, query.nar, query.path).await;
            if scope == SearchScope::LastResort
                && let Some(path) = query.path
                && let Ok(found) = finder.find_path(id, path).await
                && found.info.nar_hash == query.nar
            {
                record = Some(found);
            }
            let record = record.ok_or(Miss::UNKNOWN)?;
            if finder.context.network.is_dialing_on_demand() {
                self.reach_holder(&query.cache, slice::from_ref(&record))
                    .await;
            }
            let holders = finder.all_holders(&query.nar);
            let is_confirmed =
                finder.context.best_reachability(&holders) == Reachability::Reachable;
            if !is_confirmed && !holders.is_empty() {
                return Err(self.outage(&query.cache, &record));
            }
            if !is_confirmed && scope == SearchScope::Likely {
                return Err(Miss::Absent(MissReason::Undelivered));
            }
            Ok(RemotePath {
                is_confirmed,
                ..self
                    .paths
                    .announced_path(&query.cache, record, Origin::Peer)
            })
        })
    }
}
