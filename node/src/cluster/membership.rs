//! Manages membership of the cluster: joining, admitting other nodes, this node's certificate, its keys of private
//! caches, and the detection of clones of this node.

pub(crate) mod clones;
pub(crate) mod join;
pub(crate) mod members;
pub(crate) mod reader_keys;
mod server_probe;
