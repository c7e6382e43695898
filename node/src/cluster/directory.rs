//! Stores the members' signed logs of changes on disk ([`log`]), and queries the *directory*: the caches, paths and
//! members that follow from those logs ([`view`]). [`events`] wakes tasks after a change, and [`provenance`] decides
//! which cache is entitled to which stored bytes.

pub(crate) mod events;
pub(crate) mod log;
pub(crate) mod provenance;
pub(crate) mod view;
