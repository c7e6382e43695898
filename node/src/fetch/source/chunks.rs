//! Fetches the chunks of an announced NAR from peers and from the bucket.
//!
//! A transfer gets the NAR's manifest, and lets the [`scheduler`] request the chunks. It reuses local ones only if that
//! cannot leak a private cache's data ([`provenance`](crate::cluster::provenance)).
//!
//! Nodes that download the same NAR exchange chunks. They find each other through the holders: a holder's reply lists
//! the other requesters, this node queries them, and they query it back. This needs no broadcast or expiry, and only a
//! NAR's readers can see which nodes fetch it.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::provider;
use attic_store::StorePathHash;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;

use crate::bucket::SharedBucket;
use crate::caches::announced_nar::AnnouncedNar;
use crate::cluster::exchange::ChunkExchange;
use crate::cluster::exchange::bucket::{BUCKET, BucketChunkSource};
use crate::fetch::download::remote::NarTransfer;
use crate::fetch::download::spec::{DownloadKey, DownloadSpec, WithheldBytes};
use crate::fetch::source::chunks::context::{ChunkTotals, ChunkTransferContext};
use crate::fetch::source::chunks::crowd::CrowdedHolders;
use crate::fetch::source::chunks::holders::HolderLookup;
use crate::fetch::source::chunks::transfer::ChunkTransfer;

mod arrival; // Verifies the received chunks.
mod base; // Lets peers send chunks as differences from a similar local NAR.
pub(crate) mod context;
mod crowd; // Remembers the holders from which many nodes fetch at once.
pub(crate) mod holders;
mod manifest; // Reassembles a manifest from its parts.
mod manifest_requests;
mod peer;
mod scheduler;
mod slow_holders;
mod transfer;

/// Creates the chunk transfers for the `ClusterPathFetcher`, and ends them all when the node leaves its cluster.
pub(crate) struct ChunkFetcher(Arc<ChunkTransferContext>);

impl ChunkFetcher {
    /// Creates the fetcher, which sends its requests to peers through `exchange`. Also returns a receiver of each
    /// transfer's progress, which this node's chunk server passes on to peers.
    pub(crate) fn new(
        exchange: ChunkExchange,
        bucket: Option<Arc<SharedBucket>>,
        holders: Arc<dyn HolderLookup>,
    ) -> (Arc<Self>, mpsc::Receiver<provider::ProviderEvent>) {
        let (progress, receiver) = mpsc::channel(PROGRESS_MAX);
        if let Some(bucket) = &bucket {
            bucket.report_to(exchange.links().link_to_server(BUCKET));
        }
        let bucket =
            bucket.map(|bucket| Arc::new(BucketChunkSource::new(bucket, exchange.memory())));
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

    /// Describes the download of a NAR, to be stored under `keep_as`: the cache's local id and the path. Each chunk is
    /// verified on arrival, so clients get all but the NAR's end before its hash is checked.
    pub(crate) fn spec(nar: &AnnouncedNar, keep_as: (u32, StorePathHash)) -> DownloadSpec {
        DownloadSpec {
            key: DownloadKey::from_object(&nar.object()),
            nar_size: nar.nar_size,
            file: Some(nar.file),
            keep_as: Some(keep_as),
            withheld: WithheldBytes::NarEnd,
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

/// A transfer goes on for this long after its last client has left, so that the client can reconnect.
const LINGER: Duration = Duration::from_secs(2);
/// Limits the queued progress events. Further events wait in their transfers.
const PROGRESS_MAX: usize = 1024;
