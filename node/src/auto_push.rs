//! Pushes of builds that no user has named: the [`policy`] that decides which may leave a machine, and their [`queue`].

pub mod policy;
pub mod queue;
