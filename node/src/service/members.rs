//! Operations on cluster membership. `membership` founds, resumes and leaves a cluster, and `admins` changes rights.
//!
//! - `tickets` and `ticket_withdrawals` issue and cancel the passwords with which machines join.
//! - A join is `joining` (admission), `first_sync` (fetching the cluster's state), and `cache_names` (name conflicts).
//! - `reactor` is a member's event loop, and `peer_requests` replies to the queries of other members.
//! - `backup`, `recovery` (from the S3 bucket) and `refound` (after a stolen key) get a cluster back.
//! - `adopt_bucket` moves to another bucket, and `declared_config` applies the configured ticket and caches.

pub(crate) mod admins;
pub(crate) mod adopt_bucket;
pub(crate) mod backup;
pub(crate) mod cache_names;
pub(crate) mod declared_config;
pub(crate) mod first_sync;
pub(crate) mod joining;
pub(crate) mod membership;
pub(crate) mod peer_requests;
pub(crate) mod reactor;
pub(crate) mod recovery;
pub(crate) mod refound;
pub(crate) mod ticket_withdrawals;
pub(crate) mod tickets;
