//! Reads the tickets, keys, members and paths that a user names.

pub(crate) mod cache_paths;
pub(crate) mod members;
pub(crate) mod secret;
pub(crate) mod secret_key;
pub(crate) mod ticket;
