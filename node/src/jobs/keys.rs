//! The jobs that follow the rotation of a cache's signing key. `resign` signs its paths again, and `retire` ends the
//! old key. `notes` publishes the new signatures to the cluster.

pub(crate) mod notes;
pub(crate) mod resign;
pub(crate) mod retire;
