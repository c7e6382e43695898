//! Tracks the other members of the cluster and their addresses, and sends requests to them.
//!
//! [`request`] has a type for each request, and [`call`] sends it. [`query`], [`nix_store_query`] and [`path_version`]
//! define the wire format.

pub(crate) mod addresses;
pub(crate) mod call;
pub(crate) mod member_list;
pub(crate) mod names;
pub(crate) mod nix_store_query;
pub(crate) mod path_version;
pub(crate) mod peer_exchange;
pub(crate) mod port;
pub(crate) mod query;
pub(crate) mod reachability;
pub(crate) mod request;
pub(crate) mod web;
