//! Describes the node and its cluster, and finds their problems.

pub(crate) mod about; // Summarises the node for any client, as far as its rights allow.
pub(crate) mod diagnosis; // Explains why one store path is or is not served.
mod health; // Turns the node's status into a list of problems.
pub(crate) mod health_reports; // Collects the other members' problems for an administrator.
pub(crate) mod key_trust;
pub(crate) mod overview; // Gathers the full status of the node, its cluster and its bucket.
pub(crate) mod peers; // Lists the other members and their connections.
pub(crate) mod stalls; // Finds work that makes no progress, such as unpushed builds.
pub(crate) mod usage; // Reports the disk usage of each cache.
