//! Why a node cannot enter its cluster.

use attic_p2p::network::StartError;
use thiserror::Error;

use crate::cluster::files::ClusterFileError;

/// The node's part of its cluster cannot start.
#[derive(Debug, Error)]
pub enum ClusterError {
    /// A log cannot be read.
    #[error("read the cluster's logs")]
    Log(#[source] std::io::Error),
    /// A file of the cluster cannot be used.
    #[error(transparent)]
    File(#[from] ClusterFileError),
    /// The network does not start.
    #[error(transparent)]
    Network(#[from] StartError),
    /// The local index of the cluster's bucket cannot be opened.
    #[error("open the bucket index")]
    Bucket(#[from] attic_store::LocatorError),
}

impl ClusterError {
    /// Whether another program listens at the port of `mesh.listen`.
    pub fn is_port_taken(&self) -> bool {
        matches!(self, ClusterError::Network(StartError::Listen { source, .. })
            if source.kind() == std::io::ErrorKind::AddrInUse)
    }
}
