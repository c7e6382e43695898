//! The state that all chunk transfers of a node share, including their connections to peers and to the bucket.

use std::sync::Arc;

use attic_p2p::ids::NodeId;
use attic_p2p::provider;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;

use crate::cluster::exchange::ChunkExchange;
use crate::cluster::exchange::bucket::{BUCKET, BucketChunkSource};
use crate::cluster::exchange::request_stream::{DataRequest, PendingCall, ReplySender};
use crate::fetch::source::chunks::crowd::CrowdedHolders;
use crate::fetch::source::chunks::holders::HolderLookup;

/// The `ChunkFetcher` creates this once, and every transfer sends its requests through it.
pub(super) struct ChunkTransferContext {
    /// Sends requests to peers, and tracks their speed and bans.
    pub(super) exchange: ChunkExchange,
    pub(super) bucket: Option<Arc<BucketChunkSource>>,
    pub(super) holders: Arc<dyn HolderLookup>,
    /// The holders from which many nearby nodes have lately fetched at once.
    pub(super) crowded_holders: CrowdedHolders,
    /// Tells this node's chunk server which sections a transfer has or is fetching.
    pub(super) progress: mpsc::Sender<provider::ProviderEvent>,
    /// Wakes a transfer that has no open request, when a peer may have capacity for one.
    pub(super) capacity_freed: Notify,
    pub(super) totals: Mutex<ChunkTotals>,
    pub(super) stop: CancellationToken,
}

/// Counts the bytes of all chunk transfers since the node entered its cluster.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ChunkTotals {
    /// The bytes of chunks that arrived and were needed.
    pub(crate) arrived: u64,
    /// The bytes that were requested from a second peer because the first was late.
    pub(crate) hedged: u64,
}

impl ChunkTransferContext {
    /// Sends a request to a peer, or to the bucket if `node` is the pseudo id `BUCKET`. The replies go `to` the caller.
    /// Never blocks. Returns `None` if that node cannot take requests now.
    pub(super) fn send(
        &self,
        node: NodeId,
        request: DataRequest,
        to: &ReplySender,
    ) -> Option<PendingCall> {
        if node == BUCKET {
            return Some(self.bucket.as_ref()?.send(request, to));
        }
        self.exchange.send(node, request, to)
    }
}
