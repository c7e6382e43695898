//! The number of a simulated host.

/// Index into `World::hosts`.
pub(crate) type Index = usize;
