//! Manages this node's membership of the cluster. [`join`] gets it admitted with a *ticket* (a password for joining),
//! and [`server_probe`] explains a failed dial. [`members`] keeps its certificate and admits other nodes,
//! [`reader_keys`] has the keys that decrypt private caches, and [`clones`] detects a second process with its identity.

pub(crate) mod clones;
pub(crate) mod join;
pub(crate) mod members;
pub(crate) mod reader_keys;
mod server_probe;
