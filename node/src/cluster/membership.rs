//! Manages this node's membership of the cluster: joining, its certificate, the admission of other nodes, the keys of
//! private caches, and the detection of clones.

pub(crate) mod clones;
pub(crate) mod join;
pub(crate) mod members;
pub(crate) mod reader_keys;
mod server_probe;
