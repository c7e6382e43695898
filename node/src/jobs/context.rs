//! Bundles the handles that the background jobs of every node share, such as garbage collection and key retirement.

use std::sync::Arc;

use crate::cluster::member::Member;
use crate::cluster::slot::ClusterSlot;
use crate::jobs::history::GcHistory;
use crate::local_node::LocalNode;

/// The context of the jobs that run for the node's entire life. `cluster` is set only while the node is a member, so a
/// job reads it anew in each step.
pub(crate) struct JobContext {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) cluster: ClusterSlot<Arc<Member>>,
    pub(crate) history: Arc<GcHistory>,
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
