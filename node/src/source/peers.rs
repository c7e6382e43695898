//! The caches of the other members, as a source of paths.
//!
//! **Trust**: a path's record must be signed by a key of its cache. The record names the NAR's manifest, and every
//! chunk is checked against the manifest as it arrives. A peer that sends a wrong chunk is banned.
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
use crate::source::cluster_path::PathFetcher;
use crate::source::{LookupFuture, NarQuery, PathSource, RemotePath, SearchScope};
use crate::sys::task::blocking;

/// Finds the paths that other members have in their caches, for the resolver.
pub(crate) struct PeerSource {
    pub(crate) finder: Arc<PathFinder>,
    pub(crate) paths: Arc<PathFetcher>,
}

impl PeerSource {
    /// Connects to a holder of one of these versions of a path.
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
        // If an upstream or the bucket has the path too, Nix must not wait for a member that is turned off.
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
            let id = cache.settings.shared_as?;
            if self.finder.context.network.is_dialing_on_demand() {
                let announced = || async {
                    let view = self.finder.context.view.clone();
                    let versions = blocking(move || view.versions(id, &hash)).await;
                    (!versions.is_empty()).then_some(versions)
                };
                if let Some(versions) = self.finder.sync.look_up(announced).await {
                    self.reach_holder(cache, &versions).await;
                }
            }
            let record = self.finder.find_path(id, hash).await?;
            Some(self.paths.remote(cache, record, Origin::Peer).await)
        })
    }

    /// As a last resort, the download waits a few seconds for a holder to connect, but only once for each absence.
    fn find_nar<'a>(&'a self, query: &'a NarQuery, scope: SearchScope) -> LookupFuture<'a> {
        Box::pin(async move {
            let id = query.cache.settings.shared_as?;
            let record = match self.finder.find_nar(id, query.nar, query.path).await {
                // The reply that gave the narinfo may be forgotten before gossip brings the record.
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
                && !self.finder.is_out_of_reach(&query.nar)
                && !self.finder.has_missed_holders(&query.nar);
            (is_confirmed || may_wait).then(|| RemotePath {
                is_confirmed,
                ..self
                    .paths
                    .announced_path(&query.cache, record, Origin::Peer)
            })
        })
    }
}
