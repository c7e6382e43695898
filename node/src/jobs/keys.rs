//! The jobs that follow the rotation of a cache's signing key. `resign` signs its paths again, and `retire` ends the
//! old key. `notes` publishes the new signatures to the cluster, and `fetch_all` downloads paths that need a new
//! record.

pub(crate) mod fetch_all;
pub(crate) mod notes;
pub(crate) mod resign;
pub(crate) mod retire;
