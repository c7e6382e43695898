//! The parts of a member: its replica of the cluster's logs, and its connections.
//!
//! | folder | owns |
//! |---|---|
//! | [`caches`] | the settings and keys of the cluster's caches, and their effects on this node |
//! | [`paths`] | the records of this node's paths: announcements, promises, pins, reads, removals |
//! | [`requests`] | lookups and other requests to members |
//! | [`replica`] | the task that drives the replica, and the way into this node's log |
//! | [`membership`] | certificates, tickets, revocations, and the keys of private caches |
//! | [`network`] | who is connected, and who may be asked for a path |
//! | [`directory`] | the logs on disk, queries on them, and signals of their changes |
//!
//! A folder imports only from those below it.
//!
//! The parts exist while a running node is in a cluster. [`start`] makes them, and
//! [`Cluster`](crate::service::cluster::Cluster) holds them.
//!
//! Locks that cross parts are taken in this order: `editing`, `adopting`, `paging`, the locks of
//! paths, the outbox, `syncing`, the replica.

pub(crate) mod caches;
mod clock;
pub(crate) mod current;
pub(crate) mod deletion;
pub(crate) mod directory;
pub(crate) mod error;
pub(crate) mod files;
pub(crate) mod membership;
pub(crate) mod network;
pub(crate) mod paths;
pub(crate) mod replica;
pub(crate) mod requests;
pub(crate) mod start;
pub(crate) mod tasks;
