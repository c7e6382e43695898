//! Garbage collection on this node: expires unused paths, frees their disk space, and drops the logs of ended CI jobs.

pub(crate) mod clock;
pub(crate) mod collect;
mod ended_ci_jobs;
pub(crate) mod retention;
