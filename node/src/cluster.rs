//! The components that a node runs as a member of a cluster.
//!
//! | folder | contents |
//! |---|---|
//! | [`caches`] | the settings and keys of the cluster's caches, and their effects on this node |
//! | [`paths`] | this node's records about paths: announcements, promises to keep a copy, pins, reads, removals |
//! | [`requests`] | lookups and other requests to members |
//! | [`replica`] | the task that replicates the logs, and the writer of this node's log |
//! | [`membership`] | certificates, tickets, revocations, and the keys of private caches |
//! | [`network`] | the connected members, their addresses, and the messages between them |
//! | [`directory`] | the logs on disk, queries on them, and signals of their changes |
//!
//! A folder imports only from the folders below it in this table. [`start`] creates the components, and
//! [`Cluster`](crate::service::cluster::Cluster) owns them. [`slot`] lends them to code that outlives a membership,
//! [`tasks`] owns their background tasks, and [`files`] stores the membership on disk. [`deletion`] decides whether
//! deleting by age is safe, and `clock` supplies the protocol's time.
//!
//! Locks must be taken in this order: `CacheConfigWriter::editing`, `DirectoryApplier::adopting`,
//! `PathAnnouncer::paging_lock`, `PathLocks`, `PathAnnouncer::outbox`, `DirectoryView::sync_lock`, the replica.

pub(crate) mod caches;
mod clock;
pub(crate) mod context;
pub(crate) mod deletion;
pub(crate) mod directory;
pub(crate) mod error;
pub(crate) mod exchange;
pub(crate) mod files;
pub(crate) mod log_writer;
pub(crate) mod membership;
pub(crate) mod network;
pub(crate) mod paths;
pub(crate) mod provenance;
pub(crate) mod replica;
pub(crate) mod requests;
pub(crate) mod slot;
pub(crate) mod start;
pub(crate) mod tasks;
