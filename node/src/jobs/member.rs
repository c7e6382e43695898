//! Keeps this member's log, certificate and files up to date.

pub(crate) mod announce;
pub(crate) mod cluster_key;
pub(crate) mod persist;
pub(crate) mod renewal;
