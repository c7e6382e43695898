//! Sends this node's requests to other members: for paths, NARs, build logs, signatures and claims on Nix builds.

pub(crate) mod blobs;
pub(crate) mod bucket_delegate;
pub(crate) mod claims;
pub(crate) mod countersign;
pub(crate) mod delta_bases;
pub(crate) mod finder;
pub(crate) mod nix_store_access;
mod private_paths;
pub(crate) mod pull;
pub(crate) mod push_notices;
pub(crate) mod remote_signing;
pub(crate) mod startup_sync;
