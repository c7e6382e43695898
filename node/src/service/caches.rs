//! Operations on caches and on the paths in them.

pub(crate) mod attic_nars;
pub(crate) mod browse;
pub(crate) mod gaps;
pub(crate) mod lifetime;
pub(crate) mod listing;
pub(crate) mod maintenance;
pub(crate) mod manage;
pub(crate) mod pinning;
pub(crate) mod pushed_by;
pub(crate) mod pushers;
pub(crate) mod recent_pushes;
pub(crate) mod remove;
pub(crate) mod team;
