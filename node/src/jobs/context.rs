//! Bundles the handles that the background jobs of every node share, such as garbage collection and key retirement.

use std::sync::Arc;

use crate::bucket::SharedBucket;
use crate::cluster::context::ClusterContext;
use crate::cluster::slot::ClusterSlot;
use crate::cluster::start::LogWritingComponents;
use crate::fetch::source::cluster_path::ClusterPathFetcher;
use crate::jobs::history::GcHistory;
use crate::local_node::LocalNode;

/// The context of the jobs that run for the node's entire life. `cluster` is set only while the node is a member, so a
/// job reads it anew in each step.
pub(crate) struct JobContext {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) cluster: ClusterSlot<Arc<JobClusterParts>>,
    pub(crate) history: Arc<GcHistory>,
}

/// The cluster components that these jobs use while the node is a member. `parts` publishes this node's changes,
/// `context` reaches the members and what they have published, and `paths` downloads from them or the S3 `bucket`.
pub(crate) struct JobClusterParts {
    pub(crate) parts: LogWritingComponents,
    pub(crate) context: ClusterContext,
    pub(crate) paths: Arc<ClusterPathFetcher>,
    pub(crate) bucket: Option<Arc<SharedBucket>>,
}

impl JobContext {
    pub(crate) fn new(local: Arc<LocalNode>) -> Self {
        Self {
            local,
            cluster: ClusterSlot::default(),
            history: Arc::default(),
        }
    }
}
