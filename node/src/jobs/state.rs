//! The state of the jobs that every node runs.

use std::sync::Arc;

use crate::bucket::SharedBucket;
use crate::cluster::current::Current;
use crate::cluster::network::context::ClusterContext;
use crate::cluster::start::Owners;
use crate::jobs::history::GcHistory;
use crate::local::Local;
use crate::source::cluster_path::ClusterPaths;

pub(crate) struct Jobs {
    pub(crate) local: Arc<Local>,
    pub(crate) cluster: Current<Arc<JobsCluster>>,
    pub(crate) history: Arc<GcHistory>,
}

/// The parts of the cluster that these jobs use.
pub(crate) struct JobsCluster {
    pub(crate) owners: Owners,
    pub(crate) context: ClusterContext,
    pub(crate) paths: Arc<ClusterPaths>,
    pub(crate) bucket: Option<Arc<SharedBucket>>,
}

impl Jobs {
    pub(crate) fn new(local: Arc<Local>) -> Jobs {
        Jobs {
            local,
            cluster: Current::default(),
            history: Arc::default(),
        }
    }
}
