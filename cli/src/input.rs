//! Reads what a user names on a command line: store paths (`cache_paths`), nodes of the cluster (`members`), signing
//! keys (`secret_key`) and passwords for joining (`ticket`). `secret` keeps tickets and tokens out of the process list.

pub(crate) mod cache_paths;
pub(crate) mod members;
pub(crate) mod secret;
pub(crate) mod secret_key;
pub(crate) mod ticket;
