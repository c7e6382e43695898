//! Stores the members' logs on disk, and queries the *directory*: the view of all caches, paths and members that is
//! computed from those logs.

pub(crate) mod events;
pub(crate) mod log;
pub(crate) mod provenance;
pub(crate) mod view;
