//! The state that the invariant checks in `world::oracle` keep, and the violations that they report.

use std::collections::BTreeMap;
use std::time::Duration;

use attic_p2p::ids::NodeId;
use serde::Serialize;

use crate::index::HostIndex;

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Violation {
    /// Which claim does not hold.
    pub claim: &'static str,
    /// Virtual seconds since the start.
    pub at: f64,
    /// The affected host; `None` if there are several.
    pub host: Option<usize>,
    /// Description of the violation.
    pub what: String,
}

/// The oracle's observations so far.
#[derive(Debug, Default)]
pub(crate) struct OracleState {
    pub(crate) violations: Vec<Violation>,
    /// Revoked hosts and their last valid segment.
    pub(crate) revoked: BTreeMap<HostIndex, u64>,
    /// Each host's last observed position in each log. Forgotten when the host loses data.
    pub(crate) floors: BTreeMap<HostIndex, BTreeMap<NodeId, u64>>,
    /// The time since which the cluster has been settled.
    pub(crate) settled_at: Option<Duration>,
    pub(crate) last_full_check: Duration,
}
