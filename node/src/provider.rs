//! Serves NARs to the other members: the counterpart of [`source`](crate::source).
//!
//! Each submodule serves one kind of request. All of them share the limit `mesh.upload-rate-max`.

pub(crate) mod bucket;
pub(crate) mod chunks;
pub(crate) mod deltas;
pub(crate) mod nix_store;
pub(crate) mod upstream;
