//! Gives each path enough copies, and hands them over when this node is full or leaves.

mod ask;
pub(crate) mod handover;
pub(crate) mod leave;
pub(crate) mod promiser;
pub(crate) mod replicate;
