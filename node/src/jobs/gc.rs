//! Expires unused paths, and frees their space.

pub(crate) mod clock;
pub(crate) mod collect;
mod ended_ci_jobs;
pub(crate) mod retention;
