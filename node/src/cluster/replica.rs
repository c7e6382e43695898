//! Replicates the members' logs. [`driver`] exchanges them with peers, and [`writer`] appends to this node's own.

pub(crate) mod change_error;
pub(crate) mod driver;
pub(crate) mod member_records;
pub(crate) mod writer;
