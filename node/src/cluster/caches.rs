//! Manages the caches that a cluster shares. [`configs`] writes their settings and keys to this node's log. [`apply`]
//! updates the local caches from the logs of all members, in the order that [`steps`] defines.

pub(crate) mod apply;
pub(crate) mod configs;
pub(crate) mod steps;
