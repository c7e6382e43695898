//! What all transfers of chunks share: the ways to peers and to the bucket.

use std::sync::Arc;

use attic_p2p::ids::NodeId;
use attic_p2p::provider;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;

use crate::bucket::chunks::{BUCKET, BucketChunks};
use crate::exchange::Exchange;
use crate::exchange::link::{Call, Listener, Request};
use crate::source::chunks::crowd::Crowds;
use crate::source::chunks::holders::Holders;

pub(super) struct ChunkContext {
    pub(super) exchange: Exchange,
    pub(super) bucket: Option<Arc<BucketChunks>>,
    /// Tells which peers have a NAR.
    pub(super) holders: Arc<dyn Holders>,
    /// The holders from which many neighbours have lately fetched the same NAR.
    pub(super) crowds: Crowds,
    /// Tells the provider, which serves other members, which sections a transfer has or is fetching.
    pub(super) progress: mpsc::Sender<provider::Event>,
    /// Wakes a transfer that has no request open, when a peer may have room for one.
    pub(super) room: Notify,
    pub(super) totals: Mutex<ChunkTotals>,
    pub(super) stop: CancellationToken,
}

/// Bytes since the node entered its cluster.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ChunkTotals {
    /// Of chunks that arrived and were needed.
    pub(crate) arrived: u64,
    /// Requested from a second peer because the first was late.
    pub(crate) hedged: u64,
}

impl ChunkContext {
    /// Never blocks. `None` if the node cannot be asked now.
    pub(super) fn send(&self, node: NodeId, request: Request, to: &Listener) -> Option<Call> {
        if node == BUCKET {
            return Some(self.bucket.as_ref()?.send(request, to));
        }
        self.exchange.send(node, request, to)
    }
}
