//! Manages the caches that a cluster shares. [`configs`] writes their settings and keys to this node's log. [`applier`]
//! updates the local caches from all logs, in the order of [`steps`].

pub(crate) mod applier;
pub(crate) mod configs;
pub(crate) mod steps;
