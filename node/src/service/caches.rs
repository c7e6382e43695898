//! Operations on caches and on the paths in them. `manage` creates, changes and destroys caches, and `maintenance`
//! collects and verifies them. `listing` and `browse` list and search paths, and `lifetime` tells when they expire.
//! `pinning` protects paths, and `remove` deletes them. `pushers` tells which member pushed a path, and `pushed_by`
//! which paths the user of a token pushed.

pub(crate) mod browse;
pub(crate) mod lifetime;
pub(crate) mod listing;
pub(crate) mod maintenance;
pub(crate) mod manage;
pub(crate) mod pinning;
pub(crate) mod pushed_by;
pub(crate) mod pushers;
pub(crate) mod remove;
