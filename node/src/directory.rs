//! Stores the members' logs on disk, and queries the directory that follows from them.

pub(crate) mod events;
pub(crate) mod log;
pub(crate) mod view;
