//! The caches of the other members.
//!
//! **Trust**: a path's record must be signed by a key of its cache. It names the NAR's manifest,
//! and every chunk is checked against that as it arrives. A peer that sends a wrong one is banned.
//!
//! **Limits**: a lookup takes `mesh.deadline` at most. The NAR comes from all holders at once
//! ([`chunks`](crate::source::chunks)).

use std::sync::Arc;

use attic_store::StorePathHash;

use crate::caches::Cache;
use crate::cluster::requests::finder::Finder;
use crate::metrics::Origin;
use crate::source::cluster_path::ClusterPaths;
use crate::source::{Lookup, NarQuery, RemotePath, SearchScope, Source};

pub(crate) struct PeerSource {
    pub(crate) finder: Arc<Finder>,
    pub(crate) paths: Arc<ClusterPaths>,
}

impl Source for PeerSource {
    fn find_path<'a>(&'a self, cache: &'a Arc<Cache>, hash: StorePathHash) -> Lookup<'a> {
        Box::pin(async move {
            let record = self.finder.path(cache.settings.shared_as?, hash).await?;
            Some(self.paths.remote(cache, record, Origin::Peer).await)
        })
    }

    /// As a last resort the download waits a few seconds for a holder to connect.
    fn find_nar<'a>(&'a self, query: &'a NarQuery, scope: SearchScope) -> Lookup<'a> {
        Box::pin(async move {
            let id = query.cache.settings.shared_as?;
            let record = self.finder.nar(id, query.nar, query.path).await?;
            let is_confirmed = !self.finder.holders(&query.nar).is_empty();
            let may_wait =
                scope == SearchScope::LastResort && !self.finder.is_out_of_reach(&query.nar);
            (is_confirmed || may_wait).then(|| RemotePath {
                is_confirmed,
                ..self.paths.as_announced(&query.cache, record, Origin::Peer)
            })
        })
    }
}
