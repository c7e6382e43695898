//! The signed statement with which an administrator tells all members to drop the logs of ended CI jobs. Each job
//! writes its own log, which every node would otherwise keep for ever.

use serde::{Deserialize, Serialize};

use crate::ids::{ClusterId, NodeId};
use crate::membership::genesis::ClusterGenesis;
use crate::signed::{Signed, Statement};

/// A list of ended CI jobs, whose logs never count again.
///
/// Only the cluster key signs it: without the logs, nobody can check that these were jobs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedJobs {
    pub cluster: ClusterId,
    /// The jobs' nodes, at most [`EndedJobs::NODES_MAX`].
    pub nodes: Vec<NodeId>,
}

impl EndedJobs {
    /// The most nodes in one statement. At 32 bytes each, they fit into its `LEN_MAX`.
    pub const NODES_MAX: usize = 400;
}

impl Statement for EndedJobs {
    const DOMAIN: &'static str = "attic-node ended jobs 1";
    const LEN_MAX: usize = 16 * 1024;
}

impl Signed<EndedJobs> {
    /// The nodes, if the cluster key of `genesis` signed them for this cluster.
    pub fn check(&self, genesis: &ClusterGenesis) -> Option<&[NodeId]> {
        let jobs = self.verify(&genesis.cluster_key).ok()?;
        (jobs.cluster == genesis.cluster_id()).then_some(&jobs.nodes[..])
    }
}
