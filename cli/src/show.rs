//! Output that several commands have in common.

pub(crate) mod builds;
pub(crate) mod cluster;
pub(crate) mod own_builds;
pub(crate) mod path_facts;
pub(crate) mod pushers;
pub(crate) mod savings;
pub(crate) mod storage;
