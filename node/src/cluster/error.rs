//! The error that is returned when a node cannot start its cluster components.

use attic_p2p::network::NetworkStartError;
use thiserror::Error;

use crate::cluster::files::ClusterFileError;

/// The reason why the node's logs, cluster files, network or bucket index could not be started.
#[derive(Debug, Error)]
pub enum ClusterStartError {
    #[error("read the cluster's logs")]
    Log(#[source] std::io::Error),
    #[error(transparent)]
    File(#[from] ClusterFileError),
    #[error(transparent)]
    Network(#[from] NetworkStartError),
    #[error("open the bucket index")]
    Bucket(#[from] attic_store::LocatorError),
}

impl ClusterStartError {
    /// Returns whether another program already listens on the port of `mesh.listen`.
    pub fn is_port_taken(&self) -> bool {
        matches!(self, Self::Network(NetworkStartError::Listen { source, .. })
            if source.kind() == std::io::ErrorKind::AddrInUse)
    }
}
