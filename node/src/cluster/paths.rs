//! Manages the store paths that this node shares with its cluster.
//!
//! - [`announce`] writes the records of paths, and [`outbox`] keeps them across a crash until then. [`flush`] waits
//!   until peers have them. [`attachments`] and [`debug_links`] announce build logs, realisations and debug links.
//! - [`planner`] decides what to do with each stored path, from the state that its `inspector` gathers.
//! - [`promises`] tracks this node's promises. [`retention`] pins and expires paths, and [`sole_copies`] finds those
//!   that no other member has.

pub(crate) mod announce;
pub(crate) mod attachments;
pub(crate) mod debug_links;
pub(crate) mod flush;
pub(crate) mod outbox;
pub(crate) mod planner;
pub(crate) mod promises;
pub(crate) mod retention;
pub(crate) mod sole_copies;
