//! Sends this node's requests to other members of the cluster.
//!
//! - `finder` looks up paths. `startup_sync` and `push_notices` tell it when it may report a miss.
//! - `pull` streams a NAR from a peer, `blobs` fetches build logs and realisations, `bucket_delegate` finds a member
//!   that reads the S3 bucket for this node, and `delta_bases` chooses an older NAR to transfer a difference against.
//! - `remote_signing` and `countersign` get signatures from a member that has a cache's key.
//! - `private_paths` and `nix_store_access` find out which paths are secret, and which members may learn of a path.
//! - `claims` keeps two members from building the same derivation at once.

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
