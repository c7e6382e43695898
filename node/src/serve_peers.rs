//! Serves NARs to the other members of the cluster: from the node's store, the bucket, `/nix/store` and the upstreams.
//! It is the counterpart of [`source`](crate::fetch::source). All submodules share the limit `mesh.upload-rate-max`.

pub(crate) mod bucket;
pub(crate) mod chunks;
pub(crate) mod deltas;
pub(crate) mod nix_store;
pub(crate) mod upstream;
