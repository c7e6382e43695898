//! Serves NARs to the other members: the counterpart of [`source`](crate::source).
//!
//! All ways share `mesh.upload-rate-max`.

pub(crate) mod bucket;
pub(crate) mod chunks;
pub(crate) mod deltas;
pub(crate) mod nix_store;
pub(crate) mod upstream;
