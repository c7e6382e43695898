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

use attic_p2p::record::PathRecord;
use attic_store::StorePathHash;
use tokio::time::timeout;

use crate::caches::Cache;
use crate::cluster::directory::provenance::is_upstream;
use crate::cluster::requests::finder::PathFinder;
use crate::metrics::Origin;
use crate::source::cluster_path::ClusterPathFetcher;
use crate::source::{LookupFuture, NarQuery, PathSource, RemotePath, SearchScope};
use crate::sys::task::blocking;

/// Finds the paths that other members have in their caches, for the resolver.
pub(crate) struct PeerSource {
    pub(crate) finder: Arc<PathFinder>,
    pub(crate) paths: Arc<ClusterPathFetcher>,
}

impl PeerSource {
    /// Connects to a holder of any of a path's `versions` (records with different NARs). It waits beyond the lookup's
    /// deadline only if the path has no other source, and no client has just waited in vain for these holders.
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
        let have_holders_timed_out = versions
            .iter()
            .all(|record| self.finder.has_missed_holders(&record.info.nar_hash));
        if !have_holders_timed_out && !versions.iter().any(is_elsewhere) {
            reach().await;
        }
    }
}

impl PathSource for PeerSource {
    fn find_path<'a>(&'a self, cache: &'a Arc<Cache>, hash: StorePathHash) -> LookupFuture<'a> {
        Box::pin(async move {
            // Only a cache that is shared with the cluster has this id.
            let id = cache.settings.shared_as?;
            if self.finder.context.network.is_dialing_on_demand() {
                let announced = || async {
                    let view = self.finder.context.view.clone();
                    let versions = blocking(move || view.versions(id, &hash)).await;
                    (!versions.is_empty()).then_some(versions)
                };
                // If this finds nothing during the sync at startup, it waits for the members' records and looks again.
                if let Some(versions) = self.finder.sync.look_up(announced).await {
                    self.reach_holder(cache, &versions).await;
                }
            }
            let record = self.finder.find_path(id, hash).await?;
            Some(self.paths.remote(cache, record, Origin::Peer).await)
        })
    }

    /// Finds a NAR with a connected holder (`is_confirmed`). When all other sources have missed (`LastResort`), the
    /// download may also wait a few seconds for a holder to connect. It does not if such a wait has just failed, or if
    /// a holder already has a connection that cannot carry NARs (`has_unusable_holder`).
    fn find_nar<'a>(&'a self, query: &'a NarQuery, scope: SearchScope) -> LookupFuture<'a> {
        Box::pin(async move {
            let id = query.cache.settings.shared_as?;
            let record = match self.finder.find_nar(id, query.nar, query.path).await {
                // The client's narinfo may be from a peer's reply that is no longer cached, so look the path up again.
                None if scope == SearchScope::LastResort => {
                    let found = self.finder.find_path(id, query.path?).await;
                    found.filter(|record| record.info.nar_hash == query.nar)?
                }
                known => known?,
            };
            if self.finder.context.network.is_dialing_on_demand() {
                self.reach_holder(&query.cache, slice::from_ref(&record))
                    .await;
            }
            let is_confirmed = !self.finder.holders(&query.nar).is_empty();
            let may_wait = scope == SearchScope::LastResort
                && !self.finder.has_unusable_holder(&query.nar)
                && !self.finder.has_missed_holders(&query.nar);
            let paths = &self.paths;
            (is_confirmed || may_wait).then(|| RemotePath {
                is_confirmed,
                ..paths.announced_path(&query.cache, record, Origin::Peer)
            })
        })
    }
}
