//! The parts of a member: its replica of the cluster's logs, and its connections.
//!
//! | part | owns |
//! |---|---|
//! | [`runtime`] | the replica; [`view`] reads it, and [`events`] signals its changes |
//! | [`writer`] | the way into this node's log |
//! | [`member_records`] | the records about this member |
//! | [`promises`] | the paths that this node keeps for the cluster |
//! | [`announce`] | the records of its paths, and their removal |
//! | [`retention`] | pins and reads |
//! | [`configs`] | the settings and keys of the caches that it owns |
//! | [`apply`] | the effects of the directory on its caches |
//! | [`members`] | certificates, tickets and revocations |
//! | [`peers`] | who is connected, and who may be asked for a path |
//! | [`finder`] | lookups of paths |
//! | [`addresses`], [`names`] | what is known of each node; [`peer_exchange`] finds those not connected |
//!
//! They exist while a running node is in a cluster. [`start`] makes them, and
//! [`Cluster`](crate::service::cluster::Cluster) holds them.
//!
//! Locks that cross parts are taken in this order: `editing`, `adopting`, `paging`, the locks of
//! paths, the outbox, the replica.

pub(crate) mod addresses;
pub(crate) mod announce;
pub(crate) mod apply;
pub(crate) mod bases;
pub(crate) mod blobs;
pub(crate) mod build;
pub(crate) mod claims;
mod clock;
pub(crate) mod clones;
pub(crate) mod configs;
pub(crate) mod countersign;
pub(crate) mod current;
pub(crate) mod error;
pub(crate) mod events;
pub(crate) mod eviction;
pub(crate) mod files;
pub(crate) mod finder;
pub(crate) mod flush;
pub(crate) mod join;
pub(crate) mod log;
pub(crate) mod member_records;
pub(crate) mod members;
pub(crate) mod names;
pub(crate) mod outbox;
pub(crate) mod peer_exchange;
pub(crate) mod peers;
pub(crate) mod private;
pub(crate) mod promises;
pub(crate) mod provenance;
pub(crate) mod pull;
pub(crate) mod query;
pub(crate) mod retention;
pub(crate) mod runtime;
pub(crate) mod share_error;
pub(crate) mod signings;
pub(crate) mod start;
pub(crate) mod startup_sync;
pub(crate) mod store_query;
pub(crate) mod store_request;
pub(crate) mod tasks;
pub(crate) mod view;
pub(crate) mod writer;
