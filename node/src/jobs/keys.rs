//! The jobs that follow the rotation of a cache's signing key: they sign its paths again, and retire the old key.

pub(crate) mod fetch_all;
pub(crate) mod notes;
pub(crate) mod resign;
pub(crate) mod retire;
