//! Reads what a user names on a command line: store paths, members, signing keys, tickets and tokens.

pub(crate) mod cache_paths;
pub(crate) mod members;
pub(crate) mod secret;
pub(crate) mod secret_key;
pub(crate) mod ticket;
