//! What a source implements so that its NARs can be downloaded.

use std::sync::Arc;

use attic_p2p::ids::NodeId;
use futures::future::BoxFuture;

use crate::download::active::Download;
use crate::download::error::DownloadError;
use crate::download::publish::Publication;
use crate::download::spec::DownloadSpec;

/// The NAR of a path at a source.
pub(crate) trait RemoteNar: Send + Sync {
    /// The same at every call.
    fn spec(&self) -> DownloadSpec;

    /// Called once, on the first of the NARs that share a download.
    fn transfer(self: Arc<Self>) -> Box<dyn Transfer>;

    /// The members that would send it.
    fn members(&self) -> Vec<NodeId> {
        Vec::new()
    }

    /// Whether the frames that its file hash names may be served by every cache. Blocks.
    fn has_trusted_frames(&self) -> bool {
        false
    }

    /// Whether the transfer checks each block against a manifest that a writer of the cache has
    /// signed. Clients then need not wait for the NAR's hash. Blocks.
    fn is_vouched_for(&self) -> bool {
        false
    }

    /// How the path enters its cache. Called when the NAR is stored.
    fn publication(&self) -> BoxFuture<'_, Option<Publication>> {
        Box::pin(async { None })
    }

    /// Called when a client waited for the first bytes in vain.
    fn report_unavailable(&self) {}
}

/// Brings the bytes of one NAR.
pub(crate) trait Transfer: Send {
    /// Hands all blocks to the download, which checks the NAR's hash. May be dropped at any time.
    fn run<'a>(
        &'a mut self,
        download: &'a Arc<Download>,
    ) -> BoxFuture<'a, Result<(), DownloadError>>;

    /// Called when the hash was right.
    fn verified(&mut self) {}

    /// Called when `run` has failed or the hash was wrong. Returns whether another run could
    /// succeed. There is one only if no reader has got any bytes.
    fn failed(&mut self, _error: &DownloadError) -> bool {
        false
    }
}
