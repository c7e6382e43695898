//! Garbage collection on this node. `collect` has the workers, which free disk space. `retention` expires unused paths,
//! once `clock` has checked the time. `ended_ci_jobs` drops the records that temporary members have left behind.

pub(crate) mod clock;
pub(crate) mod collect;
mod ended_ci_jobs;
pub(crate) mod retention;
