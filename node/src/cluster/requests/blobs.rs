//! Fetches blobs (build logs and realisations) from the members that have them, and serves this node's.
//!
//! Blobs carry no signature of the cache. So a reply is accepted only if it comes from a member that may write the
//! cache, or matches the hash that such a member has announced in an attachment record.

use attic_p2p::control::RESPONSE_LEN_MAX;
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::record::VersionTag;
use bytes::Bytes;
use futures::StreamExt;
use tokio::time::timeout;

use crate::cluster::context::ClusterContext;
use crate::cluster::network::request::FetchBlob;
use crate::cluster::replica::change_error::log_failure;
use crate::sys::task::blocking;

impl ClusterContext {
    /// Returns the blob from the first member that has it. The search ends after `mesh.deadline`, unless the blob was
    /// announced and so is known to exist. It then goes on for as long as the connections make progress.
    pub(crate) async fn find_blob(&self, cache: CacheId, key: String) -> Option<Bytes> {
        // A large cluster has no full mesh, so a member that should have the blob may have to be dialed first.
        if self.network.is_dialing_on_demand() {
            let context = self.clone();
            let key = key.clone();
            let promisers = blocking(move || context.promisers_of_blob(cache, &key)).await;
            self.network.reach(&promisers).await;
        }
        let view = self.view.clone();
        let peers = self.connected();
        let requested_key = key.clone();
        let looked_up = blocking(move || {
            let records = view
                .read(|directory, log| directory.attachments_by_key(log, cache, &requested_key));
            let records = log_failure(records).unwrap_or_default();
            let (writers, mut readers): (Vec<_>, Vec<_>) = peers
                .into_iter()
                .partition(|node| view.may_write(*node, cache));
            // A mere reader is queried only if there is an announced hash to check its reply against.
            readers.retain(|node| !records.is_empty() && view.may_read(*node, cache));
            (records, writers, readers)
        });
        let (records, writers, readers) = looked_up.await;
        let queried = [&writers[..], &readers].concat();
        let first_reply = async {
            let mut replies = self.call_each(&queried, FetchBlob { cache, key });
            while let Some((node, reply)) = replies.next().await {
                if let Ok(Some(blob)) = reply
                    && (writers.contains(&node)
                        || records.iter().any(|record| record.matches(&blob)))
                {
                    return Some(blob);
                }
            }
            None
        };
        let deadline = self.lookup_deadline();
        if records.is_empty() {
            return timeout(deadline, first_reply).await.ok()?;
        }
        let links = self.network.links();
        links.wait(&queried, deadline, first_reply).await.ok()?
    }

    /// Returns the other members that have promised the blob's path, and so keep the blob too. Blocks.
    fn promisers_of_blob(&self, cache: CacheId, key: &str) -> Vec<NodeId> {
        self.view.read(|directory, log| {
            let mut nodes = Vec::new();
            let records = directory.attachments_by_key(log, cache, key);
            for record in log_failure(records).unwrap_or_default() {
                for nar in directory.versions(cache, record.path) {
                    nodes.extend(directory.promisers(cache, VersionTag::new(&record.path, nar)));
                }
            }
            nodes.retain(|node| *node != self.me);
            nodes
        })
    }

    /// Reads a local blob, if the peer may read its cache. This call blocks on the disk.
    pub(crate) fn blob_for(&self, peer: NodeId, id: CacheId, key: &str) -> Option<Bytes> {
        let cache = self.local.caches.find_shared(&id)?;
        if !self.view.may_read(peer, id) {
            return None;
        }
        let reader = log_failure(self.local.store.open_blob(&cache.name, key))??;
        if reader.size > BLOB_LEN_MAX as u64 {
            return None;
        }
        log_failure(reader.read_to_end())
    }
}

/// A blob must fit into one reply. A longer build log stays on the node that it was pushed to.
pub(crate) const BLOB_LEN_MAX: usize = 1 << 20;
const _: () = assert!(BLOB_LEN_MAX + 16 <= RESPONSE_LEN_MAX);
