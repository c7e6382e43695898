//! Sends this node's requests to other members: for paths, NARs, build logs, signatures and claims on Nix builds.

pub(crate) mod bases;
pub(crate) mod blobs;
pub(crate) mod bucket_delegate;
pub(crate) mod claims;
pub(crate) mod countersign;
pub(crate) mod finder;
pub(crate) mod nix_store_request;
mod private_facts;
pub(crate) mod pull;
pub(crate) mod push_notices;
pub(crate) mod signings;
pub(crate) mod startup_sync;
