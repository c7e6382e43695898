//! The index that identifies a simulated host.

/// Index into `World::hosts`.
pub(crate) type HostIndex = usize;
