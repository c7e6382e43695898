//! Replicates the members' logs. [`driver`] exchanges them with peers.

pub(crate) mod change_error;
pub(crate) mod driver;
pub(crate) mod member_records;
