//! Reads build logs and realisations from the member they were pushed to.
//!
//! They are not announced, and carry no signature of the cache. So only members that may write the
//! cache are asked, and their answers are passed on without being stored.

use attic_p2p::control::RESPONSE_LEN_MAX;
use attic_p2p::ids::{CacheId, NodeId};
use bytes::Bytes;
use tokio::time::timeout;

use crate::cluster::network::context::ClusterContext;
use crate::cluster::network::query::{Query, Reply};
use crate::cluster::replica::share_error::log_failure;
use crate::sys::task::blocking;

impl ClusterContext {
    /// The blob from the first writer that has it, within `mesh.deadline`.
    pub(crate) async fn find_blob(&self, cache: CacheId, key: String) -> Option<Bytes> {
        let view = self.view.clone();
        let mut peers = self.connected();
        let writers = blocking(move || {
            peers.retain(|node| view.may_write(*node, cache));
            peers
        });
        let accept = |reply| match reply {
            Reply::Blob(blob) => blob,
            _ => None,
        };
        let first = Query::Blob { cache, key }.race(&self.network, writers.await, accept);
        timeout(self.local.config.cluster.deadline, first)
            .await
            .ok()?
    }

    /// A local blob, if the peer may read its cache. Blocks on the disk.
    pub(crate) fn blob_for(&self, peer: NodeId, id: CacheId, key: &str) -> Option<Bytes> {
        let cache = self.local.caches.find_shared(&id)?;
        if !self.view.may_read(peer, id) {
            return None;
        }
        let blob = log_failure(self.local.store.blob(&cache.name, key))?;
        blob.filter(|blob| blob.len() <= BLOB_LEN_MAX)
    }
}

const BLOB_LEN_MAX: usize = 1 << 20;
const _: () = assert!(BLOB_LEN_MAX + 16 <= RESPONSE_LEN_MAX);
