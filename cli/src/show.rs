//! Formats and prints the node's responses that several commands show, such as builds, members and disk usage.

pub(crate) mod builds;
pub(crate) mod caveats;
pub(crate) mod cluster;
pub(crate) mod own_builds;
pub(crate) mod path_details;
pub(crate) mod pushers;
pub(crate) mod savings;
pub(crate) mod storage;
