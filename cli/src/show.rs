//! Formats and prints the node's responses that several commands show, such as builds, members and disk usage.

pub(crate) mod builds; // The builds that members are running.
pub(crate) mod cluster; // Messages about members, their rights, and leaving.
pub(crate) mod own_builds; // Whether a machine's pushed builds have copies elsewhere.
pub(crate) mod path_details; // Who stores a path, and when it expires.
pub(crate) mod pushers; // Who has pushed a path.
pub(crate) mod savings; // The build time and the downloads that the cache has saved.
pub(crate) mod storage; // The state of the disk and of the S3 bucket.
