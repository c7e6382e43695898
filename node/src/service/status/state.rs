//! What the node keeps between requests for its status.

use std::collections::BTreeMap;
use std::sync::Arc;

use attic_store::CacheName;
use parking_lot::Mutex;

use crate::jobs::context::JobContext;
use crate::service::status::gc_preview::GcPreviewRunner;
use crate::service::status::log_waits::LogStallTracker;
use crate::service::status::peer_reports::PeerHealthReports;
use crate::service::status::probes::HealthProbes;

pub(crate) struct StatusState {
    pub(super) peer_reports: PeerHealthReports,
    pub(crate) probes: HealthProbes,
    /// Detects that writing this node's log, or fetching another member's, makes no progress.
    pub(super) log_stalls: Mutex<LogStallTracker>,
    pub(crate) gc_preview: Arc<GcPreviewRunner>,
    /// For each public cache, the reads over https or through a proxy that were refused for lack of a token.
    pub(crate) refused_reads: Mutex<BTreeMap<CacheName, u64>>,
}

impl StatusState {
    pub(crate) fn new(jobs: &Arc<JobContext>) -> Self {
        Self {
            peer_reports: PeerHealthReports::default(),
            probes: HealthProbes::default(),
            log_stalls: Mutex::default(),
            gc_preview: Arc::new(GcPreviewRunner::new(Arc::clone(jobs))),
            refused_reads: Mutex::default(),
        }
    }
}
