//! Replicates the members' *logs*, the signed lists of their changes (records). [`driver`] exchanges logs with peers,
//! and [`writer`] appends to this node's own. [`member_records`] writes the records about this member itself, such as
//! its certificate and heartbeat, and [`change_error`] has the error of changes that go through the log.

pub(crate) mod change_error;
pub(crate) mod driver;
pub(crate) mod member_records;
pub(crate) mod writer;
