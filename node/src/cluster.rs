//! The components that a node runs as a member of a cluster.
//!
//! | module | contents |
//! |---|---|
//! | [`caches`] | the settings and keys of the cluster's caches, and their effects on this node |
//! | [`paths`] | this node's records about paths: announcements, promises to keep a copy, pins, reads, removals |
//! | [`requests`] | lookups and other requests to members |
//! | [`replica`] | the task that replicates the logs, and this node's membership records |
//! | [`network`] | the connected members, their addresses, and the messages between them |
//! | [`context`] | the handles that all of the above share, such as the [`log_writer`] and the [`path_queue`] |
//! | [`membership`] | certificates, tickets, revocations, and the keys of private caches |
//!
//! A module imports only from those below it in this table. [`start`] creates the context and the [`member`], which has
//! the components, and [`Cluster`](crate::service::cluster::Cluster) owns them. [`slot`] lends them to code that
//! outlives a membership, [`tasks`] owns their background tasks, and [`files`] stores the membership on disk.
//! [`provenance`] keeps shared chunks from leaking private data, [`deletion`] decides whether deleting by age is safe,
//! and `clock` supplies the protocol's time.
//!
//! Locks must be taken in this order: `CacheConfigWriter::editing`, `DirectoryApplier::adopting`,
//! `PathAnnouncer::paging_lock`, `PathLocks`, `PathAnnouncer::outbox`, `DirectoryView::sync_lock`, the replica.

pub(crate) mod caches;
mod clock;
pub(crate) mod context;
pub(crate) mod deletion;
pub(crate) mod error;
pub(crate) mod exchange;
pub(crate) mod files;
pub(crate) mod log_writer;
pub(crate) mod member;
pub(crate) mod membership;
pub(crate) mod network;
pub(crate) mod path_queue;
pub(crate) mod paths;
pub(crate) mod provenance;
pub(crate) mod replica;
pub(crate) mod requests;
pub(crate) mod slot;
pub(crate) mod start;
pub(crate) mod tasks;
pub(crate) mod ticket_uses;
