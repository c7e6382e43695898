//! The jobs that follow the rotation of a cache's signing key. `resign` signs its paths again, and `retire` ends the
//! old key. `notes` publishes the new signatures to the cluster. Members of older releases cannot read those, so a path
//! is announced to them anew, for which `fetch_all` downloads it first.

pub(crate) mod fetch_all;
pub(crate) mod notes;
pub(crate) mod resign;
pub(crate) mod retire;
