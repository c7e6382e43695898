//! Fetches the chunks of an announced NAR from all peers that have some, and from the bucket.
//!
//! A transfer gets the NAR's manifest, reuses local chunks if the cache is entitled to them
//! ([`provenance`](crate::cluster::directory::provenance)), and lets the [`scheduler`] request the others.
//!
//! Nodes that download the same NAR exchange chunks. They find each other through the NAR's holders: a holder's reply
//! lists the other requesters, this node queries them, and they query it back. This needs no broadcast or expiry, and
//! only a NAR's readers can see which nodes fetch it.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::fetch::WAIT_MAX;
use attic_p2p::provider;
use attic_store::StorePathHash;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;

use crate::bucket::SharedBucket;
use crate::bucket::chunks::BucketChunks;
use crate::download::remote::NarTransfer;
use crate::download::spec::{DownloadKey, DownloadSpec, WithheldBytes};
use crate::exchange::ChunkExchange;
use crate::exchange::announced::AnnouncedNar;
use crate::source::chunks::context::{ChunkTotals, ChunkTransferContext};
use crate::source::chunks::crowd::CrowdedHolders;
use crate::source::chunks::holders::HolderLookup;
use crate::source::chunks::transfer::ChunkTransfer;

mod arrival;
mod base;
pub(crate) mod context;
mod crowd;
pub(crate) mod holders;
mod manifest;
mod manifest_requests;
mod peer;
mod scheduler;
pub(crate) mod slow_holders;
mod transfer;

/// Creates the chunk transfers for the `PathFetcher`, and ends them all when the node leaves its cluster.
pub(crate) struct ChunkFetcher(Arc<ChunkTransferContext>);

impl ChunkFetcher {
    /// Creates the fetcher, and a receiver of each transfer's progress, which the chunk server passes on to peers.
    pub(crate) fn new(
        exchange: ChunkExchange,
        bucket: Option<Arc<SharedBucket>>,
        holders: Arc<dyn HolderLookup>,
    ) -> (Arc<Self>, mpsc::Receiver<provider::ProviderEvent>) {
        let (progress, receiver) = mpsc::channel(PROGRESS_MAX);
        let bucket = bucket.map(|bucket| Arc::new(BucketChunks::new(bucket, exchange.memory())));
        let context = ChunkTransferContext {
            exchange,
            bucket,
            holders,
            crowded_holders: CrowdedHolders::new(),
            progress,
            capacity_freed: Notify::new(),
            totals: Mutex::default(),
            stop: CancellationToken::new(),
        };
        (Arc::new(Self(Arc::new(context))), receiver)
    }

    pub(crate) fn spec(nar: &AnnouncedNar, keep_as: (u32, StorePathHash)) -> DownloadSpec {
        DownloadSpec {
            key: DownloadKey::from_object(&nar.object()),
            nar_size: nar.nar_size,
            file: Some(nar.file),
            keep_as: Some(keep_as),
            withheld: WithheldBytes::NarEnd,
            timeout: WAIT_MAX,
            linger: LINGER,
        }
    }

    pub(crate) fn new_transfer(&self, nar: AnnouncedNar) -> Box<dyn NarTransfer> {
        let context = Arc::clone(&self.0);
        Box::new(ChunkTransfer { context, nar })
    }

    pub(crate) fn totals(&self) -> ChunkTotals {
        *self.0.totals.lock()
    }

    pub(crate) fn stop(&self) {
        self.0.stop.cancel();
    }
}

const LINGER: Duration = Duration::from_secs(2);
/// Limits the queued progress events. Further events wait in their transfers.
const PROGRESS_MAX: usize = 1024;
