//! Expires unused paths, and frees their space.

pub(crate) mod clock;
pub(crate) mod collect;
pub(crate) mod retention;
