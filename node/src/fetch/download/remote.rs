//! The traits that a source implements so that its NARs can be downloaded.

use std::sync::Arc;

use attic_p2p::ids::NodeId;
use attic_p2p::link::{PeerLink, Reachability};
use futures::future::BoxFuture;

use crate::fetch::download::active::Download;
use crate::fetch::download::error::DownloadError;
use crate::fetch::download::publish::PathToPublish;
use crate::fetch::download::spec::DownloadSpec;

/// The NAR of one path at one source. A lookup returns it, and `Downloads` uses it to fetch and publish the path.
pub(crate) trait RemoteNar: Send + Sync {
    /// Describes the download. Every call must return the same value.
    fn spec(&self) -> DownloadSpec;

    /// Creates the transfer. This is called once, on the first of the NARs that share a download.
    fn new_transfer(self: Arc<Self>) -> Box<dyn NarTransfer>;

    /// Returns the members that would send the NAR.
    fn members(&self) -> Vec<NodeId> {
        Vec::new()
    }

    /// Returns whether the frames may be stored unchanged. A stored frame is served for every cache, so the author of
    /// the manifest must be trusted for all of them. This blocks the thread.
    fn has_trusted_frames(&self) -> bool {
        false
    }

    /// Returns whether the transfer checks each block against a manifest that a writer of the cache has signed.
    /// Clients then need not wait for the NAR's hash. This blocks the thread.
    fn is_vouched_for(&self) -> bool {
        false
    }

    /// Describes how the path enters its cache once the NAR is stored. With `None`, no path is added.
    fn publication(&self) -> BoxFuture<'_, Option<PathToPublish>> {
        Box::pin(async { None })
    }

    /// Returns whether any of the machines that would send the NAR responds, or is worth waiting for. A transfer goes
    /// on through an outage until they are given up.
    fn reachability(&self) -> Reachability {
        Reachability::Reachable
    }

    /// Returns the links to those machines. Without any, the transfer itself must limit how long a client waits.
    fn links(&self) -> Vec<PeerLink> {
        Vec::new()
    }

    /// Finds out in the background whether those machines are there, and tries to reconnect to them.
    fn probe(&self) {}

    /// Tells the source that its transfer has failed, so that it stops offering a NAR that it does not have.
    fn report_unavailable(&self) {}
}

/// Fetches the bytes of one NAR from its source.
pub(crate) trait NarTransfer: Send {
    /// Passes all blocks to the download, which checks the NAR's hash. The future may be dropped at any time.
    fn run<'a>(
        &'a mut self,
        download: &'a Arc<Download>,
    ) -> BoxFuture<'a, Result<(), DownloadError>>;

    /// Tells the transfer that the NAR has passed its verification.
    fn on_verified(&mut self) {}

    /// Tells the transfer that `run` has failed or the hash was wrong. Returns whether another run could succeed.
    /// The download starts another run only if no reader has taken any bytes.
    fn on_failure(&mut self, _error: &DownloadError) -> bool {
        false
    }
}
