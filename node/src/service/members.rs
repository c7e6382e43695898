//! Operations on cluster membership: founding, joining, leaving and restoring a cluster, tickets and rights.
//!
//! A join passes through `joining` (admission), `first_sync` (fetching the logs) and `cache_names` (name conflicts).

pub(crate) mod admins;
pub(crate) mod adopt_bucket;
pub(crate) mod backup;
pub(crate) mod cache_names;
pub(crate) mod declared_config;
pub(crate) mod first_sync;
mod former_id;
pub(crate) mod joining;
pub(crate) mod membership;
pub(crate) mod progress;
pub(crate) mod recovery;
pub(crate) mod refound;
pub(crate) mod revocation;
pub(crate) mod state;
pub(crate) mod ticket_withdrawals;
pub(crate) mod tickets;
