//! Output that several commands have in common.

pub(crate) mod builds;
pub(crate) mod cluster;
pub(crate) mod storage;
