//! Gets a path that this node does not have.
//!
//! [`resolve`] decides which [`source`] supplies it, and [`download`] verifies, serves and stores its NAR. [`ahead`]
//! starts the downloads of a closure before Nix requests them.

pub(crate) mod ahead;
pub(crate) mod download;
pub(crate) mod resolve;
pub(crate) mod source;
