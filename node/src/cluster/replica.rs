//! Replicates the members' logs between this node and its peers, and appends records to this node's own log.

pub(crate) mod change_error;
pub(crate) mod driver;
pub(crate) mod member_records;
pub(crate) mod writer;
