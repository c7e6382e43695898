//! Tracks the other members of the cluster, and sends requests to them. [`context`] has the handles that all share.
//!
//! [`request`] has a type for each request, and [`call`] sends it. [`query`], [`nix_store_query`] and [`path_version`]
//! define the wire format. [`member_list`] tells the network whom to dial, [`addresses`] and [`peer_exchange`] find out
//! where, [`port`] chooses this node's own port, and [`names`] remembers the members' display names.
//! [`reachability`] tells which members respond, and tries to regain those that do not.

pub(crate) mod addresses;
pub(crate) mod call;
pub(crate) mod context;
pub(crate) mod member_list;
pub(crate) mod names;
pub(crate) mod nix_store_query;
pub(crate) mod path_version;
pub(crate) mod peer_exchange;
pub(crate) mod port;
pub(crate) mod query;
pub(crate) mod reachability;
pub(crate) mod request;
