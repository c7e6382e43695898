//! The only source of randomness in a simulation.

pub(crate) use attic_store::seed::TestRng;
