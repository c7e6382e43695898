//! The index that identifies a simulated host.

/// Index into `SimulatedWorld::hosts`.
pub(crate) type HostIndex = usize;
