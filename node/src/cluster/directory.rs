//! The logs on disk, and queries on the directory that they add up to.

pub(crate) mod events;
pub(crate) mod log;
pub(crate) mod provenance;
pub(crate) mod view;
