//! Describes the node and its cluster, and finds their problems.

pub(crate) mod about;
pub(crate) mod diagnosis; // Explains why one store path is or is not served.
mod gaps;
pub(crate) mod gc_preview;
mod health;
pub(crate) mod health_reports;
pub(crate) mod key_trust;
pub(crate) mod log_waits;
pub(crate) mod metrics;
pub(crate) mod overview;
pub(crate) mod peer_reports;
pub(crate) mod peers;
pub(crate) mod probes;
pub(crate) mod public_url;
pub(crate) mod stalls;
pub(crate) mod state;
pub(crate) mod usage;
