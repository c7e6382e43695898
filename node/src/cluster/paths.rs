//! Manages the store paths that this node shares with its cluster: it announces them, promises to keep them, and
//! decides when to evict, expire or delete them. Start with [`planner`] and [`promises`].

pub(crate) mod announce;
pub(crate) mod attachments;
pub(crate) mod debug_links;
pub(crate) mod eviction;
pub(crate) mod expected_records;
pub(crate) mod flush;
pub(crate) mod inspector;
pub(crate) mod outbox;
pub(crate) mod planner;
pub(crate) mod promises;
pub(crate) mod queue;
pub(crate) mod retention;
pub(crate) mod sole_copies;
