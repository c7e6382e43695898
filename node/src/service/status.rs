//! Describes the node and its cluster, and finds their problems.

pub(crate) mod about;
pub(crate) mod diagnosis; // Explains why one store path is or is not served.
mod gaps;
mod health;
pub(crate) mod health_reports;
pub(crate) mod key_trust;
pub(crate) mod metrics;
pub(crate) mod overview;
pub(crate) mod peers;
pub(crate) mod public_url;
pub(crate) mod stalls;
pub(crate) mod usage;
