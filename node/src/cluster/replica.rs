//! Keeps the logs in step with those of the peers, and appends to this node's own.

pub(crate) mod member_records;
pub(crate) mod runtime;
pub(crate) mod share_error;
pub(crate) mod writer;
