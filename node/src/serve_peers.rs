//! Serves NARs to the other members of the cluster. It is the counterpart of [`source`](crate::fetch::source), which fetches.
//!
//! [`chunks`] sends NARs from the node's store, and through [`bucket`] from S3. [`nix_store`] sends them from
//! `/nix/store`, and [`upstream`] from external caches. [`deltas`] encodes data as the difference to an older NAR. All
//! of them share the limit `mesh.upload-rate-max`.

pub(crate) mod bucket;
pub(crate) mod chunks;
pub(crate) mod deltas;
pub(crate) mod nix_store;
pub(crate) mod upstream;
